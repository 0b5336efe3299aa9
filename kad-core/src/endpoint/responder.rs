//! Requests of peers: validates their source addresses, and answers duplicates without the core.
//!
//! A request from an unproven address leaves no state and never reaches the core, which would also
//! ping its sender.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::output::Outputs;
use super::packet::{MAX_TRANSMISSIONS, Packet, Secret, address_bytes};
use super::peers::PeerFilter;
use super::recent::Recent;
use super::tokens::Tokens;
use super::{Config, fit};
use crate::crypto::{PUBLIC_KEY_BYTES, SIGNATURE_BYTES};
use crate::protocol::message::Response;
use crate::wire::{Datagrams, EncodeAddress};
use crate::{Access, Input, Key, Keypair, Now, Output, ReplyId};

/// Requests whose responses are kept: 300 kB by default. The duplicate of an older request is
/// dropped.
const MAX_ANSWERS: usize = 256;

/// The hash of a request, and its encoded source address.
type Digest = (u128, Vec<u8>);

/// The hash of a request without its signature, which changes with the token.
fn request_hash(message: &[u8]) -> Option<u128> {
    let mut hash = [0; 16];
    blake3::Hasher::new()
        .update(message.get(..PUBLIC_KEY_BYTES)?)
        .update(message.get(PUBLIC_KEY_BYTES + SIGNATURE_BYTES..)?)
        .finalize_xof()
        .fill(&mut hash);
    Some(u128::from_be_bytes(hash))
}

#[derive(Debug)]
pub(super) struct Responder<A> {
    config: Config,
    tokens: Tokens,
    pub(super) peers: PeerFilter<A>,
    datagrams: Datagrams<A>,
    /// The core limits these requests, and answers each once.
    pending: BTreeMap<ReplyId, Pending>,
    /// `None` while the request is pending.
    answers: Recent<Digest, Option<Answer>, MAX_ANSWERS>,
}

#[derive(Debug)]
struct Pending {
    id: u64,
    digest: Digest,
    target: Option<Key>,
}

#[derive(Debug)]
struct Answer {
    message: Vec<u8>,
    transmissions: u8,
}

impl<A: EncodeAddress> Responder<A> {
    pub(super) fn new(keypair: Keypair, config: Config, secret: Secret) -> Self {
        Self {
            // Only requests use the session number.
            datagrams: Datagrams::new(keypair, config.codec.clone(), 0),
            pending: BTreeMap::new(),
            answers: Recent::new(),
            tokens: Tokens::new(secret),
            peers: PeerFilter::new(),
            config,
        }
    }

    /// Returns the request for the core, if it is new and valid, its address is proven, and its
    /// sender is admitted.
    pub(super) fn on_request(
        &mut self,
        now: Now,
        from: A,
        id: u64,
        token: u64,
        message: &[u8],
        out: &mut Outputs<A>,
    ) -> Option<Input<A>> {
        if self.peers.is_address_banned(now.monotonic, &from) {
            return None;
        }

        // Source addresses can be spoofed, so the sender must first echo a token to prove its
        // address.
        let address = address_bytes(&from)?;
        if let Err(token) = self.tokens.check(now.monotonic, &address, token) {
            out.transmit(from, Packet::Retry { id, token });
            return None;
        }

        // Answer a retransmitted request from the cache, a limited number of times. The cache entry
        // is `None` while the core is still working on the request.
        let hash = request_hash(message)?;
        let digest = (hash, address);
        if let Some(answer) = self.answers.get_mut(&digest) {
            let answer = answer
                .as_mut()
                .filter(|answer| answer.transmissions < MAX_TRANSMISSIONS)?;
            answer.transmissions += 1;
            let message = &answer.message;
            out.transmit(from, Packet::Response { id, message });
            return None;
        }

        // Never execute a replayed request, even if its response is no longer cached.
        if self.tokens.was_executed(hash) {
            return None;
        }

        match self
            .datagrams
            .decode_with_token(now, message, from.clone(), Some(token))
        {
            Ok(Input::Request {
                from,
                client_mode,
                reply_to,
                request,
            }) => {
                self.tokens.mark_executed(hash);
                let access = self.peers.access(now.monotonic, &from);
                if access == Access::Refused {
                    self.datagrams.discard(reply_to);
                    return None;
                }

                let target = fit::target_of(&request);
                self.answers.insert(digest.clone(), None);
                self.pending
                    .insert(reply_to, Pending { id, digest, target });

                let client_mode = client_mode || access == Access::Client;
                Some(Input::Request {
                    from,
                    client_mode,
                    reply_to,
                    request,
                })
            }
            // This side has no requests in flight, so it gets no responses.
            Ok(_) => None,
            Err(refusal) => {
                let message = &refusal?;
                out.transmit(from, Packet::Response { id, message });
                None
            }
        }
    }

    pub(super) fn respond(
        &mut self,
        now: Now,
        reply_to: ReplyId,
        mut response: Response<A>,
        out: &mut Outputs<A>,
    ) {
        let Some(Pending { id, digest, target }) = self.pending.remove(&reply_to) else {
            return;
        };
        fit::shorten(&mut response, target, &self.config, now.unix);
        if let Some((to, message)) = self
            .datagrams
            .encode(now, Output::Response { reply_to, response })
        {
            out.transmit(
                to,
                Packet::Response {
                    id,
                    message: &message,
                },
            );
            self.answers.insert(
                digest,
                Some(Answer {
                    message,
                    transmissions: 1,
                }),
            );
        }
    }
}
