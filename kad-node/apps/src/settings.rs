//! Configures the applications, and starts them on a node.

use std::sync::Arc;
use std::time::Duration;

use kad_dht::unstable::{self, Attachment, Environment, Internals};
use kad_dht::{Builder, Node, SpawnError};

use crate::files::{self, DEFAULT_UNDO_PERIOD, Parity};
use crate::members::{self, JoinFile};
use crate::{AppNode, services};

/// The settings of the applications. A [`Builder`] has those of the node below them.
///
/// ```
/// # mod kad_node { pub use {kad_apps::*, kad_dht::*}; }
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// use kad_node::files::{GetFileOptions, PutFileOptions};
/// use kad_node::{Apps, Node};
///
/// let builder = Node::builder().listen("127.0.0.1:0".parse()?);
/// let node = Apps::new().spawn(builder).await?;
///
/// let stored = node.files().put(&b"a file"[..], PutFileOptions::default(), |_| ()).await?;
/// let mut content = Vec::new();
/// node.files().get(stored.key, &mut content, GetFileOptions::default(), |_| ()).await?;
/// assert_eq!(content, b"a file");
///
/// node.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Apps {
    membership: Option<JoinFile>,
    parity: Option<Parity>,
    undo_period: Duration,
}

impl Default for Apps {
    fn default() -> Self {
        Self::new()
    }
}

impl Apps {
    /// The default settings: files and services, without a membership.
    #[must_use]
    pub const fn new() -> Self {
        Self {
            membership: None,
            parity: None,
            undo_period: DEFAULT_UNDO_PERIOD,
        }
    }

    /// Makes the node a [member](crate::members): it exchanges data only with nodes that the same
    /// authority has certified. Default none. Members work on any transport that proves ids. They
    /// have their own [metadata](Builder::metadata) and [rule](Builder::admit_peers), so the start
    /// fails if either is set.
    ///
    /// The file replaces [`Builder::keypair`], [`Builder::network`] and [`Builder::parameters`], adds
    /// bootstrap nodes, and has the defaults of [`Builder::chunk_replicas`] and of the
    /// [`parity`](Self::parity). The kind of network is
    /// [`NetworkKind::Cluster`](kad_dht::NetworkKind::Cluster). The node stores for others only if
    /// its certificate says so.
    ///
    /// Members reach each other by id, also behind NATs. So the [`mode`](Builder::mode) is always
    /// server mode, no peer record is published, the default [`scope`](Builder::scope) is
    /// [`Scope::Any`](kad_dht::net::Scope::Any), and the node [relays](Builder::relay) without
    /// limits other than `QuicLimits::max_upload`.
    ///
    /// A store from before the membership keeps its files, the member owns its pins and names, and
    /// its republished records are signed again. The store of a member with another name or network
    /// needs [`Builder::reassign_store`].
    #[must_use]
    pub fn membership(mut self, file: JoinFile) -> Self {
        self.membership = Some(file);
        self
    }

    /// The parity of the files that this node stores. Default 20+5. Give all nodes of a network the
    /// same parity, so that a file has one key. Any node reads files with any parity.
    #[must_use]
    pub fn parity(mut self, parity: impl Into<Parity>) -> Self {
        self.parity = Some(parity.into());
        self
    }

    /// How long the removal of a pin can be [undone](files::pins::Pins::restore), from the moment when
    /// this node learns of it. Default 7 days. The chunks count towards [`Builder::max_storage`]
    /// until then. A changed period also applies to earlier removals.
    #[must_use]
    pub const fn undo_period(mut self, period: Duration) -> Self {
        self.undo_period = period;
        self
    }

    /// Starts a node with the QUIC transport, and the applications on it.
    ///
    /// # Errors
    /// As for [`Builder::spawn`].
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub async fn spawn(self, builder: Builder) -> Result<AppNode, SpawnError> {
        let node = self.attach(builder).spawn().await?;
        Ok(AppNode::attached(node))
    }

    /// Adds the applications to a builder that is started in another way: with
    /// [`Builder::spawn_with`], or in a simulated network. [`AppNode::of`] then returns their handle.
    /// The settings replace those of an earlier call.
    #[must_use]
    pub fn attach(self, mut builder: Builder) -> Builder {
        if let Some(file) = &self.membership {
            builder = builder.keypair(file.keypair().clone());
        }
        unstable::attach(builder, move |environment| self.create(environment))
    }

    /// Creates the state of each application for one start of a node.
    fn create(&self, environment: &Environment) -> Result<Attachment, SpawnError> {
        let join_file = self.membership.as_ref();
        let files = files::State::new(join_file, self.parity, self.undo_period, environment)?;
        let files = Arc::new(files);
        let members = members::State::new(join_file, files.clone(), environment);
        let services = services::State::default();

        Ok(Attachment {
            closed_network: members.closed_network(),
            applications: vec![Arc::new(members), Arc::new(services), files],
        })
    }
}

impl AppNode {
    /// The handle of the applications of a node; `None` unless they were [attached](Apps::attach) to
    /// its builder.
    #[must_use]
    pub fn of(node: Node) -> Option<Self> {
        Internals::of(&node).application::<members::State>()?;
        Some(Self::attached(node))
    }
}
