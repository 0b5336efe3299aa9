//! Requests of peers: validates their source addresses, and answers duplicates without the core.
//!
//! A request from an unproven address leaves no state and never reaches the core, which would also
//! ping its sender.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::output::Outputs;
use super::packet::{MAX_TRANSMISSIONS, Packet, Secret, TOKEN_PERIOD, address_bytes};
use super::recent::Recent;
use super::{Config, fit};
use crate::raw::{Input, Output, ReplyId, Response};
use crate::wire::{Datagrams, EncodeAddress};
use crate::{Instant, Key, Keypair, Now};

/// Requests whose responses are kept: 300 kB by default. The duplicate of an older request is
/// executed again, so that a compare-and-swap gets a conflict with itself from this holder.
const MAX_ANSWERS: usize = 256;

/// The hash of a signed request and its source address.
type Digest = [u8; 32];

#[derive(Debug)]
pub(super) struct Responder<A> {
    config: Config,
    secret: Secret,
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
            config,
            secret,
        }
    }

    /// Returns the request for the core, if it is new and valid, and its address is proven.
    pub(super) fn on_request(
        &mut self,
        now: Now,
        from: A,
        id: u64,
        token: u64,
        message: &[u8],
        out: &mut Outputs<A>,
    ) -> Option<Input<A>> {
        let address = address_bytes(&from)?;
        let period = now.monotonic.since(Instant::ZERO).as_secs() / TOKEN_PERIOD.as_secs();
        let current = self.secret.token(period, &address);
        if token != current && token != self.secret.token(period.wrapping_sub(1), &address) {
            out.transmit(from, Packet::Retry { id, token: current });
            return None;
        }
        let digest = blake3::Hasher::new()
            .update(&address)
            .update(message)
            .finalize()
            .into();
        if let Some(answer) = self.answers.get_mut(&digest) {
            let answer = answer
                .as_mut()
                .filter(|answer| answer.transmissions < MAX_TRANSMISSIONS)?;
            answer.transmissions += 1;
            let message = &answer.message;
            out.transmit(from, Packet::Response { id, message });
            return None;
        }
        match self.datagrams.decode(now, message, from.clone()) {
            Ok(input) => {
                if let Input::Request {
                    reply_to, request, ..
                } = &input
                {
                    let target = fit::target_of(request);
                    self.pending
                        .insert(*reply_to, Pending { id, digest, target });
                    self.answers.insert(digest, None);
                }
                Some(input)
            }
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
