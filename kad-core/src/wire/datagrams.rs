//! Authenticated datagrams, for transports that do not authenticate their peers: UDP, radio, local
//! sockets.
//!
//! ```text
//! public-key:32  signature:64  nonce:16  frame…
//! ```
//!
//! The hash of the public key is the id of the sender. The signature covers the network, the
//! recipient, the nonce and the frame, so a datagram is valid for one recipient in one network. A
//! response repeats the nonce of its request, so a peer can answer a request only once, and only
//! the peer that was asked can.
//!
//! Datagrams are not encrypted. Their source address is not proven before a response comes from
//! there: an attacker can have a response sent to a victim. An eavesdropper can also replay a
//! request. On the public internet, use QUIC or [`Endpoint`](crate::endpoint::Endpoint), which
//! prevent both.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use bytes::Bytes;

use super::{Codec, EncodeAddress};
use crate::crypto::{Domain, PUBLIC_KEY_BYTES, SIGNATURE_BYTES, hash};
use crate::protocol::message::{Failure, Request, Response};
use crate::{Contact, Input, Instant, Keypair, NodeId, Now, Output, PublicKey, ReplyId, RequestId};

/// Bytes of a datagram before its frame.
pub const DATAGRAM_OVERHEAD: usize = PUBLIC_KEY_BYTES + SIGNATURE_BYTES + 16;

/// A message before it is signed.
#[derive(Debug)]
pub(crate) struct Unsigned<A> {
    pub(crate) to: Contact<A>,
    nonce: u128,
    pub(crate) frame: Bytes,
}

/// Turns the messages of one node into datagrams and back, and matches responses to requests.
#[derive(Debug)]
pub struct Datagrams<A> {
    codec: Codec,
    keypair: Keypair,
    session: u64,
    /// Whether the node is in client mode; set it before [`Input::SetMode`] changes that of the
    /// core.
    pub client_mode: bool,
    /// The core ends each of these by a response or a cancellation.
    requests: BTreeMap<RequestId, (NodeId, Request, Instant)>,
    /// The core answers each of these once.
    replies: BTreeMap<ReplyId, (Contact<A>, u128)>,
    next_reply: u64,
}

impl<A: EncodeAddress> Datagrams<A> {
    /// For the node with this key pair. `session` is a random number, which makes responses to an
    /// earlier run invalid.
    #[must_use]
    pub const fn new(keypair: Keypair, codec: Codec, session: u64) -> Self {
        Self {
            codec,
            keypair,
            session,
            client_mode: false,
            requests: BTreeMap::new(),
            replies: BTreeMap::new(),
            next_reply: 0,
        }
    }

    /// The datagram for an output of the core, and its destination; `None` if the output is no
    /// message.
    pub fn encode(&mut self, now: Now, output: Output<A>) -> Option<(A, Vec<u8>)> {
        let message = self.prepare(now, output)?;
        let datagram = self.sign_message(&message, None);
        Some((message.to.address, datagram))
    }

    /// [`encode`](Self::encode) without the signature.
    pub(crate) fn prepare(&mut self, now: Now, output: Output<A>) -> Option<Unsigned<A>> {
        let (to, nonce, frame) = match output {
            Output::Request { id, to, request } => {
                let frame = self
                    .codec
                    .encode_request(now.unix, self.client_mode, &request);
                self.requests.insert(id, (to.id, request, now.monotonic));
                (to, self.nonce(id), frame)
            }
            Output::Response { reply_to, response } => {
                let (to, nonce) = self.replies.remove(&reply_to)?;
                (to, nonce, self.codec.encode_response(now.unix, &response))
            }
            Output::Cancel { id } => {
                self.requests.remove(&id);
                return None;
            }
            Output::Store { .. } | Output::Event(_) | Output::Deadline(_) => return None,
        };
        // The messages of the core are within all limits.
        let frame = frame.ok()?;
        Some(Unsigned { to, nonce, frame })
    }

    /// The datagram of a message. With an address `token`, it is valid only beside that token.
    pub(crate) fn sign_message(&self, message: &Unsigned<A>, token: Option<u64>) -> Vec<u8> {
        self.sign(message.to.id, message.nonce, &message.frame, token)
    }

    /// Drops a decoded request that gets no response.
    pub(crate) fn discard(&mut self, reply_to: ReplyId) {
        self.replies.remove(&reply_to);
    }

    /// The message in a datagram that came from this address.
    ///
    /// # Errors
    /// If the datagram is invalid or unexpected. The error may hold a refusal to send to the same
    /// address.
    pub fn decode(
        &mut self,
        now: Now,
        datagram: &[u8],
        from: A,
    ) -> Result<Input<A>, Option<Vec<u8>>> {
        self.decode_with_token(now, datagram, from, None)
    }

    /// [`decode`](Self::decode) for a datagram that was signed with this address token.
    pub(crate) fn decode_with_token(
        &mut self,
        now: Now,
        datagram: &[u8],
        from: A,
        token: Option<u64>,
    ) -> Result<Input<A>, Option<Vec<u8>>> {
        let (sender, nonce, frame) = self.verify(datagram, token).ok_or(None)?;
        if Codec::is_response(&frame) {
            let id = RequestId(nonce as u64);
            let request = self.requests.get(&id);
            let request = request.filter(|(asked, ..)| *asked == sender && self.nonce(id) == nonce);
            let (_, request, sent) = request.ok_or(None)?;
            let response = self.codec.decode_response(now.unix, frame, request);
            // Other requests wait for a disk.
            let is_round_trip = matches!(request, Request::Ping | Request::FindNode { .. });
            let rtt = is_round_trip.then(|| now.monotonic.since(*sent));
            self.requests.remove(&id);
            let failure = Failure::Malformed;
            return Ok(match response {
                Ok(response) => Input::Response { id, response, rtt },
                Err(_) => Input::Failure { id, failure },
            });
        }
        let message = match self.codec.decode_request(now.unix, frame) {
            Ok(message) => message,
            Err(error) => {
                let refusal = Response::<A>::Rejected(error.rejection());
                let frame = self.codec.encode_response(now.unix, &refusal);
                return Err(frame
                    .ok()
                    .map(|frame| self.sign(sender, nonce, &frame, None)));
            }
        };
        let from = Contact::new(sender, from);
        let reply_to = ReplyId(self.next_reply);
        self.next_reply += 1;
        self.replies.insert(reply_to, (from.clone(), nonce));
        Ok(Input::Request {
            from,
            client_mode: message.client_mode,
            reply_to,
            request: message.request,
        })
    }

    fn nonce(&self, id: RequestId) -> u128 {
        u128::from(self.session) << 64 | u128::from(id.0)
    }

    fn signed(&self, to: NodeId, nonce: u128, frame: &[u8], token: Option<u64>) -> [u8; 32] {
        let network = self.codec.rules().network;
        let network = network.as_bytes();
        let to = &to.to_bytes();
        let nonce = &nonce.to_be_bytes();
        match token.map(u64::to_be_bytes) {
            Some(token) => hash(
                Domain::EndpointRequest,
                &[network, to, &token, nonce, frame],
            ),
            None => hash(Domain::Datagram, &[network, to, nonce, frame]),
        }
    }

    fn sign(&self, to: NodeId, nonce: u128, frame: &[u8], token: Option<u64>) -> Vec<u8> {
        let signature = self.keypair.sign(&self.signed(to, nonce, frame, token));
        [
            self.keypair.public().as_bytes(),
            &signature[..],
            &nonce.to_be_bytes(),
            frame,
        ]
        .concat()
    }

    /// The sender, the nonce and the frame, if the signature is valid.
    fn verify(&self, datagram: &[u8], token: Option<u64>) -> Option<(NodeId, u128, Bytes)> {
        let (public, rest) = datagram.split_first_chunk()?;
        let (signature, rest) = rest.split_first_chunk()?;
        let (nonce, frame) = rest.split_first_chunk()?;
        let public = PublicKey::from_bytes(*public);
        let nonce = u128::from_be_bytes(*nonce);
        let signed = self.signed(self.keypair.node_id(), nonce, frame, token);
        let is_valid = public.verifies(&signed, signature);
        is_valid.then(|| {
            let sender = NodeId::from_public_key(&public);
            (sender, nonce, Bytes::copy_from_slice(frame))
        })
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;
    use crate::protocol::message::Rejection;
    use crate::wire::Scope;
    use crate::{Key, NetworkId, Parameters, Rules, UnixTime};

    const NOW: Now = Now {
        monotonic: Instant::ZERO,
        unix: UnixTime::from_secs(1_800_000_000),
    };

    fn node(secret: u8, network: &str) -> Datagrams<u32> {
        let parameters = Parameters::default();
        let rules = Rules::new(NetworkId::new(network, &parameters), &parameters);
        let keypair = Keypair::from_secret(&[secret; 32]);
        Datagrams::new(keypair, Codec::new(rules, Scope::Any), 7)
    }

    /// The request of node 1 to node 2, and the response.
    fn exchange(a: &mut Datagrams<u32>, b: &mut Datagrams<u32>) -> (Vec<u8>, Vec<u8>) {
        let id = RequestId(3);
        let to = Contact::new(b.keypair.node_id(), 2);
        let target = Key::default();
        let request = Request::FindNode {
            target,
            peer_record: false,
        };
        let output = Output::Request { id, to, request };
        let (address, asked) = a.encode(NOW, output).expect("it has an encoding");
        assert_eq!(address, 2);
        let Ok(Input::Request { from, reply_to, .. }) = b.decode(NOW, &asked, 1) else {
            panic!("not the request")
        };
        assert_eq!(from, Contact::new(a.keypair.node_id(), 1));
        let response = Response::Nodes {
            closer: vec![from],
            peer_record: None,
            stores: true,
        };
        let output = Output::Response { reply_to, response };
        let (_, answered) = b.encode(NOW, output).expect("it has an encoding");
        (asked, answered)
    }

    #[test]
    fn a_response_is_accepted_once_and_from_the_recipient_of_the_request_only() {
        let mut a = node(1, "n");
        let mut b = node(2, "n");
        let mut c = node(3, "n");
        let (asked, answered) = exchange(&mut a, &mut b);
        assert!(c.decode(NOW, &asked, 1).is_err(), "it was for another node");
        // Node 3 signs the same frame with the same nonce.
        let frame = &answered[DATAGRAM_OVERHEAD..];
        let forged = c.sign(a.keypair.node_id(), a.nonce(RequestId(3)), frame, None);
        assert!(a.decode(NOW, &forged, 2).is_err());
        assert!(matches!(
            a.decode(NOW, &answered, 2),
            Ok(Input::Response { .. })
        ));
        assert!(a.decode(NOW, &answered, 2).is_err(), "a repetition");
    }

    #[test]
    fn altered_datagrams_and_those_of_other_networks_and_earlier_runs_are_refused() {
        let mut a = node(1, "n");
        let mut b = node(2, "n");
        let (asked, answered) = exchange(&mut a, &mut b);
        for index in 0..asked.len() {
            let mut altered = asked.clone();
            altered[index] ^= 1;
            assert_eq!(b.decode(NOW, &altered, 1).err(), Some(None), "byte {index}");
            assert!(b.decode(NOW, &asked[..index], 1).is_err());
        }
        assert!(node(2, "other").decode(NOW, &asked, 1).is_err());
        a.session += 1;
        assert!(a.decode(NOW, &answered, 2).is_err());
    }

    #[test]
    fn an_unknown_request_is_answered_with_a_refusal() {
        let mut a = node(1, "n");
        let mut b = node(2, "n");
        let id = RequestId(3);
        let to = Contact::new(b.keypair.node_id(), 2);
        let request = Request::Ping;
        a.encode(NOW, Output::Request { id, to, request });
        let unknown = a.sign(to.id, a.nonce(id), &[1, 0x1f, 0, 0], None);
        let Err(Some(refusal)) = b.decode(NOW, &unknown, 1) else {
            panic!("no refusal")
        };
        let Ok(Input::Response { response, .. }) = a.decode(NOW, &refusal, 2) else {
            panic!("no response")
        };
        assert_eq!(response, Response::Rejected(Rejection::Unsupported));
    }
}
