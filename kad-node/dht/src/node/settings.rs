//! The settings that a running node can change.

use bytes::Bytes;
use kad_net::nat::reachability::ModePolicy;

use super::Node;
use crate::NodeError;
use crate::engine::driver::DriverCommand;

impl Node {
    /// Changes the [mode](crate::Builder::mode), for example when a device goes on battery. A fixed mode
    /// applies when this method returns; [`ModePolicy::Auto`] follows the reachability from then on.
    ///
    /// A new client sends its replicas to their next holders in the background, and its
    /// [`shutdown`](Self::shutdown) waits for that as a server's does. A new server announces itself, and
    /// fetches the records that it should hold.
    ///
    /// # Errors
    /// [`NodeError::Managed`] and [`NodeError::Stopped`].
    pub async fn set_mode(&self, policy: ModePolicy) -> Result<(), NodeError> {
        let inner = &self.inner;
        if inner.is_managed {
            return Err(NodeError::Managed);
        }

        inner.engine.send(DriverCommand::ModePolicy(policy)).await?;
        inner.mode_policy.send_replace(policy);
        if let Some(quic) = &inner.quic {
            quic.reachability().set_mode(policy);
        }

        // The driver executes its commands in order.
        inner.engine.inspect(|_| ()).await
    }

    /// Replaces the [metadata](crate::Builder::metadata), and presents it to the known peers, whose rules
    /// judge this node again. A peer that does not answer within 5 s gets it with this node's next request.
    ///
    /// # Errors
    /// [`NodeError::Metadata`], [`NodeError::Managed`] and [`NodeError::Stopped`].
    pub async fn set_metadata(&self, metadata: impl Into<Bytes>) -> Result<(), NodeError> {
        if self.inner.is_managed {
            return Err(NodeError::Managed);
        }
        self.inner.transport.set_metadata(metadata.into()).await?;
        // A node that has stopped has presented nothing.
        self.inner.engine.inspect(|_| ()).await
    }
}
