//! Ensures that all versions of an encrypted name can be read with the same secret.

use kad_core::QueryError;
use kad_dht::NodeError;

use super::PinError;
use crate::AppNode;
use crate::files::{GetFileError, Name, Reference, Secret};

/// Refuses a new version unless it uses the secret of the current version. Otherwise a
/// misconfigured nightly backup could replace every version that the saved secret can decrypt, or
/// publish the content unencrypted.
///
/// `name` includes its owner.
pub(super) async fn check_secret(
    node: &AppNode,
    name: &Name,
    secret: Option<&Secret>,
) -> Result<(), PinError> {
    let key = match node.names().resolve(name).await {
        Ok(current) => current.key,
        Err(
            PinError::UnknownName(_)
            | PinError::UnknownSharedName(_)
            | PinError::Node(
                NodeError::Query(QueryError::NoContacts) | NodeError::QuorumNotMet { .. },
            ),
        ) => {
            return Ok(());
        }
        Err(error) => return Err(error),
    };

    match node
        .files()
        .check_secret(&Reference {
            key,
            secret: secret.cloned(),
        })
        .await
    {
        Ok(()) | Err(GetFileError::NotEncrypted) => Ok(()),
        Err(GetFileError::Encrypted | GetFileError::WrongSecret) => {
            Err(PinError::OtherSecret(name.clone()))
        }
        Err(source) => Err(PinError::UnknownSecret {
            name: name.clone(),
            source: Box::new(source),
        }),
    }
}
