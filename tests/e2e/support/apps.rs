//! Nodes with the applications.

use futures::TryStreamExt as _;
use kad_core::Key;
use kad_node::files::GetFileError;
use kad_node::files::pins::{Pin, PinFilter};
use kad_node::testing::Network;
use kad_node::{AppNode, Apps, Builder, ModePolicy, Node, SpawnError};

/// Attaches the applications with their default settings.
pub(crate) fn with_apps(builder: Builder) -> Builder {
    Apps::new().attach(builder)
}

/// A [`server`](super::server) with the applications.
pub(crate) fn server() -> Builder {
    with_apps(super::server())
}

/// A [`server`] in client mode, which has only what it pins.
pub(crate) fn client() -> Builder {
    server().mode(ModePolicy::Client)
}

/// A node with small chunks and the applications, for tests over QUIC.
pub(crate) fn on_loopback() -> Builder {
    with_apps(super::on_loopback())
}

/// The handle of the applications of a node whose builder had them.
pub(crate) fn app(node: Node) -> AppNode {
    AppNode::of(node).expect("the builder has the applications")
}

/// Starts a node over QUIC, and waits until it has joined through `first`.
pub(crate) async fn join(builder: Builder, first: &Node) -> AppNode {
    app(super::join(builder, first).await)
}

/// [`Builder::spawn`] for a builder with the applications.
pub(crate) trait SpawnApp {
    async fn spawn_app(self) -> Result<AppNode, SpawnError>;
}

impl SpawnApp for Builder {
    async fn spawn_app(self) -> Result<AppNode, SpawnError> {
        self.spawn().await.map(app)
    }
}

/// The methods of a [`Network`] that start nodes, for builders with the applications.
pub(crate) trait StartApp {
    async fn start_app(&self, builder: Builder) -> Result<AppNode, SpawnError>;

    async fn start_apps(&self, count: usize, builder: Builder) -> Result<Vec<AppNode>, SpawnError>;

    async fn restart_app(&self, node: &Node) -> Result<AppNode, SpawnError>;
}

impl StartApp for Network {
    async fn start_app(&self, builder: Builder) -> Result<AppNode, SpawnError> {
        self.start(builder).await.map(app)
    }

    async fn start_apps(&self, count: usize, builder: Builder) -> Result<Vec<AppNode>, SpawnError> {
        let nodes = self.start_many(count, builder).await?;
        Ok(nodes.into_iter().map(app).collect())
    }

    async fn restart_app(&self, node: &Node) -> Result<AppNode, SpawnError> {
        self.restart(node).await.map(app)
    }
}

/// The content of a file.
pub(crate) async fn read(node: &AppNode, key: Key) -> Result<Vec<u8>, GetFileError> {
    node.files()
        .open(key)
        .await?
        .read(0..u64::MAX)
        .map_ok(Vec::from)
        .try_concat()
        .await
}

/// All pins, read in pages of three.
pub(crate) async fn pins(node: &Node) -> Vec<Pin> {
    let node = app(node.clone());
    let mut pins = Vec::new();
    let mut after = None;
    loop {
        let page = node.pins().list(PinFilter::All, after, 3).await.unwrap();
        pins.extend(page.pins);
        match page.next {
            Some(next) => after = Some(next.to_string().parse().unwrap()),
            None => return pins,
        }
    }
}
