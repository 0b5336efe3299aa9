//! Sends the requests of other programs through a node.

use bytes::Bytes;
use kad_core::{Contact, Kind, NodeId, Request, Response, StoreOp, StoreReply, UnixTime, Want};
use kad_net::wire::Codec;
use kad_net::{Answer, WireAddress};
use kad_store::answer;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::Node;
use super::dyn_transport::ProxyError;
use crate::engine::driver::DriverCommand;
use crate::error::NodeError;
use crate::storage::blocking;

impl<A: WireAddress> Node<A> {
    /// Sends a DHT request of a trusted client over the connections of this node, so that programs on one machine share
    /// its port, its connections and its uplink. The arguments are those of
    /// [`Transport::request_with_progress`](kad_net::Transport::request_with_progress), and there is no timeout.
    /// Many requests to one peer wait for their turn, which `progress` reports like a wait for the uplink.
    ///
    /// Peers see this node as the sender, and never name it in their answers. So the client needs it as a contact: a
    /// request to this node is answered locally, as a request from the id `from`. A request to any node for an immutable
    /// value is answered locally too if this node has the value.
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
        let began = Instant::now();
        if let Some(response) = self.find_locally(&request).await {
            return self.local_answer(&response, began);
        }
        let _turn = self.inner.turns.wait(to.id, &request, progress).await;
        match to.id == self.id() {
            true => self.answer(from, request).await,
            false => self.send(to, &request, progress).await,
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
        self.local_answer(&response, began)
    }

    /// The response to a request for an immutable value that this node has.
    async fn find_locally(&self, request: &Request) -> Option<Response<A>> {
        let &Request::FindValue(query) = request else {
            return None;
        };
        let (reader, rules) = (self.inner.reader.clone(), *self.rules());
        let is_wanted = query.kind == Kind::Immutable && query.want == Want::Record;
        if !is_wanted || !reader.may_hold(query.key) || self.inner.policy.denies_key(query.key) {
            return None;
        }
        // A damaged value is requested from the peer.
        let read = move || {
            answer::read(
                &reader,
                &StoreOp::Get { query },
                None,
                &rules,
                UnixTime::system(),
                |_, _| (),
            )
        };
        match blocking(read).await {
            Ok(StoreReply::Found { found, next }) if !found.is_empty() => {
                let closer = Vec::new();
                Some(Response::Values { found, next, closer })
            }
            _ => None,
        }
    }

    fn local_answer(&self, response: &Response<A>, began: Instant) -> Result<Answer, ProxyError> {
        let frame = self.codec().encode_response(UnixTime::system(), response);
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
