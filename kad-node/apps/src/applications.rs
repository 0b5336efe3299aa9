//! Starts a DHT node with the applications that the features of this crate select.

use futures::future::BoxFuture;
use kad_core::Keypair;
use kad_net::{Transport, WireAddress};

use crate::dht::hooks::Applications;
use crate::{Builder, Node, SpawnError};

impl Builder {
    /// Starts a node with the QUIC transport, and returns while it joins the network. Queries wait
    /// for the first contact, and [`Node::joined`] until the closest nodes know this one.
    ///
    /// # Errors
    /// [`SpawnError`]; no file was overwritten.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub async fn spawn(self) -> Result<Node, SpawnError> {
        self.spawn_boxed().await
    }

    /// The body of an `async fn` is compiled in each crate that awaits it. Boxed, the whole node is
    /// compiled here once.
    #[inline(never)]
    fn spawn_boxed(self) -> BoxFuture<'static, Result<Node, SpawnError>> {
        Box::pin(async {
            let (builder, applications) = attach(self)?;
            builder.start_quic(applications).await
        })
    }

    /// Starts a node with another transport, which must belong to `keypair` and to the network of
    /// this builder. The listening addresses, the data directory and everything else that concerns
    /// QUIC and the local network have no effect.
    ///
    /// # Errors
    /// [`SpawnError::OtherIdentity`] and [`SpawnError::OtherNetwork`] if it does not,
    /// [`SpawnError::Store`] if the store cannot be read.
    ///
    /// # Panics
    /// Outside of a tokio runtime.
    pub async fn spawn_with<T: Transport>(
        self,
        keypair: Keypair,
        transport: T,
    ) -> Result<Node<T::Address>, SpawnError> {
        let (builder, applications) = attach(self)?;
        builder.start_with(keypair, transport, applications).await
    }
}

/// Creates the state of each application, and lets the members apply their join file.
#[cfg(feature = "members")]
fn attach<A: WireAddress>(builder: Builder) -> Result<(Builder, Applications<A>), SpawnError> {
    use std::sync::Arc;

    let mut applications: Applications<A> = Vec::new();
    #[cfg(feature = "services")]
    applications.push(Arc::new(crate::services::State::default()));
    #[cfg(feature = "files")]
    let pins = {
        let files = Arc::new(crate::files::State::new(&builder)?);
        applications.push(files.clone());
        Some(files as _)
    };
    #[cfg(not(feature = "files"))]
    let pins = None;
    let (builder, members) = crate::members::State::new(builder, pins);
    applications.insert(0, Arc::new(members));
    Ok((builder, applications))
}

/// Each application needs the members.
#[cfg(not(feature = "members"))]
fn attach<A: WireAddress>(builder: Builder) -> Result<(Builder, Applications<A>), SpawnError> {
    Ok((builder, Vec::new()))
}
