//! The handle of a node with applications.

use std::ops::Deref;

use kad_dht::Node;
use kad_dht::unstable::{Application, Internals};

/// A handle to a running node with the applications, as returned by
/// [`Apps::spawn`](crate::Apps::spawn). It dereferences to its [`Node`], which has the operations
/// of the DHT.
///
/// Clones share the node, which stops with [`shutdown`](Node::shutdown) or when its last handle of
/// either type is dropped.
#[derive(Debug, Clone)]
pub struct AppNode(Node);

impl AppNode {
    /// The handle for a node that has called a hook of an application, or was started with them.
    pub(crate) const fn attached(node: Node) -> Self {
        Self(node)
    }

    /// A handle that does not keep the tasks of the applications running, for a task that ends with
    /// them.
    pub(crate) fn for_background(&self) -> Self {
        Self(self.internals().background_handle())
    }

    pub(crate) const fn internals(&self) -> Internals<'_> {
        Internals::of(&self.0)
    }

    /// The state of one application.
    pub(crate) fn state<T: Application>(&self) -> &T {
        let state = self.internals().application();
        state.expect("the applications are attached together")
    }
}

impl Deref for AppNode {
    type Target = Node;

    fn deref(&self) -> &Node {
        &self.0
    }
}

impl AsRef<Node> for AppNode {
    fn as_ref(&self) -> &Node {
        &self.0
    }
}

impl From<AppNode> for Node {
    fn from(node: AppNode) -> Self {
        node.0
    }
}
