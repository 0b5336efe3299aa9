//! Sends the requests of other programs through a node.

use bytes::Bytes;
use kad_core::{Contact, NodeId, Rejection, Request, Response, UnixTime};
use kad_net::wire::Codec;
use kad_net::{Answer, WireAddress};
use tokio::sync::oneshot;
use tokio::time::{Duration, Instant, timeout};

use super::Node;
use super::dyn_transport::ProxyError;
use crate::engine::driver::DriverCommand;
use crate::error::NodeError;

/// Timeout for asking a node whether it accepts records, which it may have to find out from its disk.
const STORE_PROBE_TIMEOUT: Duration = Duration::from_secs(10);

impl<A: WireAddress> Node<A> {
    /// Sends a DHT request of a trusted client over the connections of this node, so that programs on one machine share
    /// its port, its connections and its uplink. The arguments are those of
    /// [`Transport::request_with_progress`](kad_net::Transport::request_with_progress), and there is no timeout.
    ///
    /// Peers see this node as the sender, and never name it in their answers. So the client needs it as a contact: a
    /// request to this node is answered locally, as a request from the id `from`.
    ///
    /// # Errors
    /// If `frame` is no request of this network, or the transport fails.
    pub async fn proxy_request(
        &self,
        from: NodeId,
        to: &Contact<A>,
        frame: Bytes,
        progress: &(dyn Fn(bool) + Sync),
    ) -> Result<Answer, ProxyError> {
        let decoded = self.codec().decode_request(UnixTime::system(), frame);
        let request = decoded.map_err(ProxyError::local)?.request;
        match to.id == self.id() {
            true => self.answer(from, request).await,
            false => self.send(to, &request, progress).await,
        }
    }

    /// The reason why a node accepts no records now, or `None` if it does. [`Rejection::Busy`] means that its disk is
    /// full or fails.
    ///
    /// # Errors
    /// [`NodeError::Peer`] if it does not answer.
    pub async fn store_rejection(&self, contact: Contact<A>) -> Result<Option<Rejection>, NodeError> {
        let request = Request::Space;
        let answer = (timeout(STORE_PROBE_TIMEOUT, self.send(&contact, &request, &|_| ())).await)
            .map_err(|_| NodeError::Peer(format!("no answer in {} seconds", STORE_PROBE_TIMEOUT.as_secs())))?
            .map_err(|error| NodeError::Peer(error.reason))?;
        let codec = self.codec();
        match codec.decode_response::<A>(UnixTime::system(), answer.frame, &request) {
            Ok(Response::Rejected(reason)) => Ok(Some(reason)),
            Ok(_) => Ok(None),
            Err(error) => Err(NodeError::Peer(error.to_string())),
        }
    }

    /// Sends a request in the mode of this node. Peers remove a server from their routing tables after one in client
    /// mode.
    async fn send(
        &self,
        to: &Contact<A>,
        request: &Request,
        progress: &(dyn Fn(bool) + Sync),
    ) -> Result<Answer, ProxyError> {
        let frame = self
            .codec()
            .encode_request(UnixTime::system(), self.is_client(), request);
        let frame = frame.map_err(ProxyError::local)?;
        self.inner.transport.send_request(to, frame, progress).await
    }

    /// Answers a request of a client on this machine.
    async fn answer(&self, from: NodeId, request: Request) -> Result<Answer, ProxyError> {
        let (began, (answer, response)) = (Instant::now(), oneshot::channel());
        let serve = DriverCommand::Serve {
            from: Contact::new(from, self.local().address.clone()),
            request: self.inner.policy.filter_request(request),
            answer,
        };
        self.inner.engine.send(serve).await.map_err(ProxyError::local)?;
        let response = response
            .await
            .map_err(|_| ProxyError::local(NodeError::Stopped))?;
        let frame = self.codec().encode_response(UnixTime::system(), &response);
        Ok(Answer {
            frame: frame.map_err(ProxyError::local)?,
            reused: true,
            rtt: began.elapsed(),
        })
    }

    fn codec(&self) -> &Codec {
        &self.inner.codec
    }
}
