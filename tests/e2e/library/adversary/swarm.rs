//! Connects the hostile ids to a simulated network.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use futures::future::join_all;
use kad_core::protocol::{FindValue, Offered, Request, Response, Want};
use kad_net::memory::{MemoryError, MemoryReply, MemoryTransport};
use kad_net::wire::watch::Watch;
use kad_net::wire::{Codec, Scope};
use kad_net::{Answer, Inbound, Reply as _, Transport, TransportStats};
use kad_node::testing::Network;
use kad_node::{Kind, Node};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::task::JoinSet;
use tokio::time::sleep;

use super::messages::{Generator, Peer};
use super::tactics::{Form, Pace, TRICKLE_TIME, Tactics, one};
use crate::library::operations::drivers::KINDS;
use crate::support::{DAY, MINUTE, contact};

/// The first bytes of an answer that trickles, before its duration. [`Trickling`] removes them.
const TRICKLE: &[u8] = b"trickle";

fn trickling(frame: &[u8], time: Duration) -> Bytes {
    [TRICKLE, &time.as_millis().to_be_bytes(), frame]
        .concat()
        .into()
}

/// The hostile ids, which answer until the simulation ends.
pub(super) struct Swarm {
    pub(super) generator: Mutex<Generator>,
    network: Network,
    codec: Codec,
    transports: Vec<MemoryTransport>,
    previous_answer: Mutex<Bytes>,
}

impl Swarm {
    pub(super) fn start(
        network: &Network,
        victims: &[Node],
        ids: Vec<Peer>,
        seed: u64,
    ) -> Arc<Self> {
        let rules = victims[0].rules();
        let swarm = Arc::new(Self {
            network: network.clone(),
            codec: Codec::new(rules.clone(), Scope::Any),
            transports: ids
                .iter()
                .map(|own| network.add_transport(own.id, own.address))
                .collect(),
            previous_answer: Mutex::default(),
            generator: Mutex::new(Generator {
                network: network.clone(),
                rules: rules.clone(),
                rng: StdRng::seed_from_u64(seed),
                tactics: Tactics::inconspicuous(),
                ids,
                victims: victims.iter().map(contact).collect(),
                names: BTreeMap::new(),
                seen: BTreeMap::new(),
            }),
        });

        for index in 0..swarm.transports.len() {
            let swarm = swarm.clone();
            tokio::spawn(async move {
                let transport = &swarm.transports[index];
                while let Some(inbound) = transport.accept().await {
                    tokio::spawn(swarm.clone().answer(transport.local(), inbound));
                }
            });
        }
        swarm
    }

    /// Behaves until earlier failures are forgotten, and offers each victim `count` ids as contacts.
    pub(super) async fn join(&self, count: usize) {
        self.generator.lock().tactics = Tactics::inconspicuous();
        sleep(3 * MINUTE).await;

        let victims = self.generator.lock().victims.clone();
        for _ in 0..count {
            join_all(
                victims
                    .iter()
                    .map(|victim| self.send(victim, &Request::Ping, false)),
            )
            .await;
        }
        sleep(Duration::from_secs(1)).await;
    }

    /// Changes the tactics. Their flood lasts until the result is dropped.
    pub(super) fn attack(self: &Arc<Self>, tactics: Tactics) -> JoinSet<()> {
        let flood = (0..tactics.flood).map(|_| self.clone().flood()).collect();
        self.generator.lock().tactics = tactics;
        flood
    }

    async fn flood(self: Arc<Self>) {
        loop {
            let (victim, request, choice) = {
                let generator = &mut *self.generator.lock();
                let victim = one(&mut generator.rng, &generator.victims);
                (
                    victim,
                    generator.request(),
                    generator.rng.random_range(0..20),
                )
            };
            if choice == 0 {
                let frame = self.generator.lock().watch().encode().unwrap();
                let _ = self.any_id().request(&victim, frame).await;
            } else {
                self.send(&victim, &request, choice == 1).await;
            }
        }
    }

    /// Writes batches of records of any kind, and then rewrites or deletes them.
    pub(super) async fn fill(&self, victim: &Peer, batches: usize) {
        for _ in 0..batches {
            let (kind, second, flags) = {
                let rng = &mut self.generator.lock().rng;
                (
                    one(rng, &KINDS),
                    one(rng, &[None, None, Some("2")]),
                    rng.random(),
                )
            };
            self.write_twice(victim, kind, second, flags).await;
        }
    }

    /// Writes a new batch, and replaces it by a `second` value or by tombstones. The flags say which
    /// of the two STOREs is passed on.
    pub(super) async fn write_twice(
        &self,
        victim: &Peer,
        kind: Kind,
        second: Option<&str>,
        flags: [bool; 2],
    ) {
        let batch = self.generator.lock().rng.random();
        for (value, is_passed_on) in [Some("1"), second].into_iter().zip(flags) {
            let request = self.generator.lock().junk(kind, batch, value, is_passed_on);
            self.send(victim, &request, false).await;

            // The clock gives the next version its number.
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Keeps batches of records with a horizon alive for some days, as a keeper does. Each day it sends the
    /// earlier batches again, through either quota, and adds a batch.
    pub(super) async fn keep(&self, victim: &Peer, days: usize) {
        let mut kept = Vec::new();
        for day in 0..days {
            kept.extend((0..5).map(|batch| {
                let generator = self.generator.lock();
                let record =
                    |number| generator.with_horizon(&format!("{day} {batch} {number}"), Some("1"));
                Vec::from_iter((0..32).map(|number| record(number).into()))
            }));
            for entries in kept.clone() {
                let is_passed_on = self.generator.lock().rng.random();
                let request = Request::Store {
                    entries,
                    is_passed_on,
                    deployment: None,
                };
                self.send(victim, &request, false).await;
            }
            self.network.suspend(DAY);
        }
    }

    pub(super) async fn send(&self, to: &Peer, request: &Request, client_mode: bool) {
        let frame = self
            .codec
            .encode_request(self.network.now(), client_mode, request);
        let _ = self.any_id().request(to, frame.unwrap()).await;
    }

    fn any_id(&self) -> &MemoryTransport {
        let index = self
            .generator
            .lock()
            .rng
            .random_range(0..self.transports.len());
        &self.transports[index]
    }

    async fn answer(self: Arc<Self>, own: Peer, inbound: Inbound<SocketAddr, MemoryReply>) {
        let (mut frame, pace, form) = self.choose_answer(own, inbound.from, inbound.frame);
        let previous = std::mem::replace(&mut *self.previous_answer.lock(), frame.clone());
        match form {
            Form::Valid | Form::Reset => {}
            Form::Rejected(reason) => frame = self.encode(&Response::Rejected(reason)),
            Form::Replayed => frame = previous,
            Form::Truncated => frame.truncate(frame.len() / 2),
        }

        match pace {
            Pace::Prompt => {}
            Pace::After(delay) | Pace::OffersAfter(delay) => sleep(delay).await,
            Pace::Trickle => frame = trickling(&frame, TRICKLE_TIME),
            Pace::TrickleReads(time) => frame = trickling(&frame, time),
            Pace::Never => return sleep(2 * MINUTE).await,
        }
        if !matches!(form, Form::Reset) {
            inbound.reply.send(frame).await;
        }
    }

    fn choose_answer(self: &Arc<Self>, own: Peer, from: Peer, frame: Bytes) -> (Bytes, Pace, Form) {
        let generator = &mut *self.generator.lock();
        let pace = one(&mut generator.rng, &generator.tactics.paces);
        let form = one(&mut generator.rng, &generator.tactics.forms);
        if Watch::is_kind_of(&frame) {
            return (generator.changes().encode().unwrap(), pace, form);
        }

        let request = self
            .codec
            .decode_request(self.network.now(), frame)
            .unwrap()
            .request;
        if generator.tactics.drains_sources
            && let Request::Offer { entries } = &request
        {
            for offered in entries {
                tokio::spawn(self.clone().drain_sources(offered.clone()));
            }
        }

        let pace = match (pace, &request) {
            (Pace::TrickleReads(_), Request::FindValue(_))
            | (Pace::OffersAfter(_), Request::Offer { .. }) => pace,
            (Pace::TrickleReads(_) | Pace::OffersAfter(_), _) => Pace::Prompt,
            _ => pace,
        };
        let is_exempt = request == Request::Ping && generator.tactics.answers_pings;
        let frame = self.encode(&generator.response(own, from, request));
        if is_exempt {
            (frame, Pace::Prompt, Form::Valid)
        } else {
            (frame, pace, form)
        }
    }

    async fn drain_sources(self: Arc<Self>, offered: Offered) {
        let fetch = Request::FindValue(FindValue {
            key: offered.key,
            kind: Kind::Immutable,
            want: Want::Replica,
            min_version: 0,
            after: None,
            until: None,
        });
        let mut sources = self.generator.lock().victims.clone();
        sources.retain(|victim| offered.holders.contains(&victim.id));

        for source in &sources {
            join_all((0..20).map(|_| self.send(source, &fetch, false))).await;
        }
    }

    fn encode(&self, response: &Response<SocketAddr>) -> Bytes {
        self.codec
            .encode_response(self.network.now(), response)
            .unwrap()
    }
}

/// The transport of an honest node. The simulated network has no packets, so this transport delays
/// marked answers, and reports their progress as QUIC would.
pub(super) struct Trickling(pub(super) MemoryTransport);

impl Transport for Trickling {
    type Address = SocketAddr;
    type Reply = MemoryReply;
    type Error = MemoryError;

    async fn request_with_progress(
        &self,
        to: &Peer,
        frame: Bytes,
        progress: &(dyn Fn(bool) + Sync),
    ) -> Result<Answer, MemoryError> {
        let mut answer = self.0.request_with_progress(to, frame, progress).await?;
        if answer.frame.starts_with(TRICKLE) {
            answer.frame.advance(TRICKLE.len());
            for _ in 0..answer.frame.get_u128() / 100 {
                progress(true);
                sleep(Duration::from_millis(100)).await;
            }
        }
        Ok(answer)
    }

    async fn request(&self, to: &Peer, frame: Bytes) -> Result<Answer, MemoryError> {
        self.request_with_progress(to, frame, &|_| ()).await
    }

    fn local(&self) -> Peer {
        self.0.local()
    }

    async fn identify(&self, address: &SocketAddr) -> Result<Peer, MemoryError> {
        self.0.identify(address).await
    }

    async fn accept(&self) -> Option<Inbound<SocketAddr, MemoryReply>> {
        self.0.accept().await
    }

    async fn close(&self) {
        self.0.close().await;
    }

    fn stats(&self) -> TransportStats {
        self.0.stats()
    }
}
