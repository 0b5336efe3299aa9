//! Invitations, `ID#SECRET`: `listen` prints one, and `connect` takes it.
//!
//! The secret is a new Ed25519 key. The listener admits its id as if `--from` had named it, and the peer connects with
//! this key. So the handshake proves the invitation, and the secret is never sent.

use std::fmt;
use std::path::Path;

use kad_core::{Key, Keypair, NodeId};
use zeroize::Zeroizing;

use crate::failure::Failure;
use crate::key::client_key;
use crate::parse::parse_node_id;

/// The id of a peer to connect to, and the key that it admits, if the id came in an invitation.
#[derive(Debug, Clone)]
pub(crate) struct Invitation {
    peer: NodeId,
    keypair: Option<Keypair>,
}

/// Reads the peer argument of a command. Returns the peer's id and the key to connect with: that of the invitation, or
/// else that of `identity`.
///
/// This is no value parser, because clap repeats invalid arguments in its errors, and this one may contain a secret.
pub(crate) fn peer_and_key(text: &str, identity: Option<&Path>) -> Result<(NodeId, Keypair), Failure> {
    let Invitation { peer, keypair } = parse(text).map_err(Failure::usage)?;
    match (keypair, identity) {
        (Some(_), Some(_)) => Err(Failure::usage(
            "an invitation contains a key; remove --identity, or give only the id before the #",
        )),
        (Some(keypair), None) => Ok((peer, keypair)),
        (None, identity) => Ok((peer, client_key(identity)?)),
    }
}

fn parse(text: &str) -> Result<Invitation, String> {
    let mut parts = text.splitn(2, '#');
    let peer = parse_node_id(parts.next().unwrap_or_default())?;
    let secret = parts.next().map(str::parse::<Key>).transpose();
    let secret =
        secret.map_err(|_| "the invitation is incomplete: 64 hexadecimal digits must follow the #")?;
    let keypair = secret.map(|secret| Keypair::from_secret(&Zeroizing::new(secret.to_bytes())));
    Ok(Invitation { peer, keypair })
}

impl Invitation {
    /// Generates an invitation to connect to `peer`.
    pub(crate) fn new(peer: NodeId) -> Result<Self, Failure> {
        let keypair = Some(client_key(None)?);
        Ok(Self { peer, keypair })
    }

    /// The id of the invited peer.
    pub(crate) fn invited(&self) -> Option<NodeId> {
        self.keypair.as_ref().map(Keypair::node_id)
    }
}

/// This reveals the secret.
impl fmt::Display for Invitation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.peer)?;
        match &self.keypair {
            Some(keypair) => write!(f, "#{}", Key::from_bytes(keypair.secret())),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invitation_is_read_as_it_was_printed_and_an_id_alone_has_no_secret() {
        let peer = Keypair::from_secret(&[7; 32]).node_id();
        let made = Invitation::new(peer).unwrap();
        let read_again = parse(&made.to_string()).unwrap();
        assert_eq!((read_again.peer, read_again.invited()), (peer, made.invited()));
        assert!(made.invited().is_some());
        assert!(parse(&peer.to_string()).unwrap().invited().is_none());
    }

    #[test]
    fn the_error_for_an_incomplete_invitation_does_not_repeat_its_secret() {
        let whole = Invitation::new(Keypair::from_secret(&[7; 32]).node_id())
            .unwrap()
            .to_string();
        let cut = &whole[..whole.len() - 1];
        let reason = parse(cut).unwrap_err();
        assert!(
            !reason.contains(&cut[65..]) && reason.contains("incomplete"),
            "{reason}"
        );
    }
}
