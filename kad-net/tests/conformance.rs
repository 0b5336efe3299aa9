//! The conformance suite holds for the memory transport, and detects each injected fault.

mod faults;

use std::net::SocketAddr;
use std::sync::atomic::{AtomicU16, Ordering};
use std::time::Duration;

use bytes::Bytes;
use kad_core::{Contact, Keypair, NodeId, PublicKey};
use kad_net::Transport as _;
use kad_net::conformance::{self, Factory, Requirement};
use kad_net::memory::{Conditions, MemoryTransport, Network};

use self::faults::{Fault, Planted};

struct Memory {
    network: Network,
    opened: AtomicU16,
}

impl Memory {
    fn new(conditions: Conditions) -> Self {
        let network = Network::new(1, conditions);
        let opened = AtomicU16::new(0);
        Self { network, opened }
    }
}

impl Factory for Memory {
    type Transport = MemoryTransport;

    async fn open(&self, keypair: Keypair) -> MemoryTransport {
        let port = 4000 + self.opened.fetch_add(1, Ordering::Relaxed);
        self.network
            .join(keypair.node_id(), SocketAddr::from(([10, 0, 0, 1], port)))
    }

    async fn unused_address(&self) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 2], 1))
    }

    async fn restart(&self, node: MemoryTransport, keypair: Keypair) -> MemoryTransport {
        self.network.join(keypair.node_id(), node.local().address)
    }
}

/// The delay of a path on which wrong round-trip times show.
const ONE_WAY_DELAY: Duration = Duration::from_millis(10);

/// The memory transport with one fault.
struct Faulty(Memory, Fault);

impl Factory for Faulty {
    type Transport = Planted<MemoryTransport>;

    async fn open(&self, keypair: Keypair) -> Planted<MemoryTransport> {
        Planted::new(self.0.open(keypair).await, self.1)
    }

    async fn unused_address(&self) -> SocketAddr {
        self.0.unused_address().await
    }

    async fn impersonate(&self, claimed: PublicKey, to: &Contact<SocketAddr>, frame: Bytes) {
        if self.1 == Fault::AcceptsAnyKey {
            let address = SocketAddr::from(([10, 0, 0, 3], 1));
            let _ = self
                .0
                .network
                .join(NodeId::from_public_key(&claimed), address)
                .request(to, frame)
                .await;
        }
    }

    async fn impersonate_callee(
        &self,
        claimed: PublicKey,
        on_request: impl Fn() + Send + 'static,
    ) -> Option<SocketAddr> {
        let id = match self.1 {
            Fault::CallsAnyKey => NodeId::from_public_key(&claimed),
            _ => NodeId::default(),
        };
        let address = SocketAddr::from(([10, 0, 0, 4], 1));
        let impostor = self.0.network.join(id, address);

        tokio::spawn(async move {
            while let Some(_request) = impostor.accept().await {
                on_request();
            }
        });
        Some(address)
    }

    async fn restart(&self, node: Self::Transport, keypair: Keypair) -> Self::Transport {
        Planted::new(
            self.0.network.join(keypair.node_id(), node.local().address),
            self.1,
        )
    }
}

#[tokio::test(start_paused = true)]
async fn the_memory_transport_conforms() {
    assert_eq!(
        conformance::run(&Memory::new(Conditions::default())).await,
        Ok(())
    );
}

#[tokio::test(start_paused = true)]
async fn the_memory_transport_conforms_on_slow_paths() {
    let delay = Duration::from_micros(50)..=Duration::from_millis(80);
    let memory = Memory::new(Conditions { delay, loss: 0.0 });
    assert_eq!(conformance::run(&memory).await, Ok(()));
}

#[tokio::test(start_paused = true)]
async fn each_fault_violates_its_requirement() {
    for (fault, requirement) in [
        (Fault::None, None),
        (Fault::WrongSender, Some(Requirement::Authentication)),
        (
            Fault::IgnoresPeerId,
            Some(Requirement::WrongIdentityRefused),
        ),
        (Fault::AcceptsAnyKey, Some(Requirement::ImpostorRefused)),
        (Fault::CallsAnyKey, Some(Requirement::ImpostorNotCalled)),
        (Fault::IdentifiesItself, Some(Requirement::Identify)),
        (Fault::TruncatesFrames, Some(Requirement::FrameSizes)),
        (Fault::AnswersAnything, Some(Requirement::FrameSizes)),
        (Fault::MixesUpAnswers, Some(Requirement::ConcurrentRequests)),
        (
            Fault::SendsHalfWhenDropped,
            Some(Requirement::CancelledRequest),
        ),
        (
            Fault::LosesWhenAcceptIsDropped,
            Some(Requirement::CancelledAccept),
        ),
        (Fault::NeverDropsReplies, Some(Requirement::DroppedReply)),
        (
            Fault::HangsOnUnusedAddress,
            Some(Requirement::UnusedAddress),
        ),
        (Fault::NeverReportsReuse, Some(Requirement::ConnectionReuse)),
        (
            Fault::AlwaysReportsReuse,
            Some(Requirement::ConnectionReuse),
        ),
        (Fault::CountsTheDial, Some(Requirement::RoundTripTime)),
        (Fault::ZeroRoundTrip, Some(Requirement::RoundTripTime)),
        (Fault::NeverDialsAgain, Some(Requirement::Redial)),
        (Fault::AcceptsForever, Some(Requirement::Close)),
        (Fault::HangsOnClosedPeer, Some(Requirement::PeerClosed)),
    ] {
        // Without latency a dial takes no time, so counting it does no harm.
        let conditions = match fault {
            Fault::CountsTheDial => Conditions {
                delay: ONE_WAY_DELAY..=ONE_WAY_DELAY,
                loss: 0.0,
            },
            _ => Conditions::default(),
        };
        let found = conformance::run(&Faulty(Memory::new(conditions), fault)).await;
        assert_eq!(
            found.as_ref().err().map(|violation| violation.requirement),
            requirement,
            "{fault:?}: {found:?}"
        );
    }
}
