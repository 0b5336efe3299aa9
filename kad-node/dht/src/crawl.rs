//! Crawls of the whole network: its nodes, their latency, and the contents of their routing tables.
//!
//! A crawl begins at the contacts of a node, and asks each node that it learns of for its contacts,
//! bucket by bucket (`table_dump.rs`). `crawler.rs` chooses the next request without sending it,
//! `bucket_counts.rs` counts the contents of the routing tables, and `report.rs` computes the
//! result.
//!
//! Each request is a [`Command::QueryPeer`](kad_core::Command::QueryPeer) and subject to the
//! dial limits of lookups. In global scope, only a few unverified nodes of a subnet are
//! dialled at a time, so a crawl of many nodes at one address is slow. If many contacts that only
//! one node has named do not answer, its other contacts are not asked, as it may direct crawlers at
//! a victim. Nodes that were not asked are counted as [`unknown`](CrawlReport::unknown).

mod bucket_counts;
mod crawler;
mod report;
mod table_dump;
#[cfg(test)]
mod tests;

use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::{Contact, QueryError};
use kad_net::quic::NodeAddress;
use tokio::time::Instant;

use self::crawler::Crawler;
pub use self::report::{BucketStats, CrawlReport, Latency, MAX_SUBNETS, SubnetSizes, SubnetStats};
use crate::NodeError;
use crate::node::Diagnostics;

/// The default of [`CrawlOptions::max_nodes`]: more nodes than any public network has, which take
/// about 200 MB.
pub const DEFAULT_MAX_NODES: usize = 1_000_000;

/// The default of [`CrawlOptions::parallel`]: a quarter of the connections that the QUIC transport
/// keeps.
pub const DEFAULT_PARALLEL: usize = 32;

/// The most parallel requests: half of the queries that a node allows its application.
pub const MAX_PARALLEL: usize = 128;

/// Options of a crawl.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct CrawlOptions {
    /// Parallel requests, 1 to [`MAX_PARALLEL`]; other numbers are clamped. Default
    /// [`DEFAULT_PARALLEL`].
    pub parallel: usize,
    /// Nodes that are tracked. Further ones are not asked, but counted in [`CrawlReport::skipped`].
    /// Default [`DEFAULT_MAX_NODES`].
    pub max_nodes: usize,
}

impl Default for CrawlOptions {
    fn default() -> Self {
        Self {
            parallel: DEFAULT_PARALLEL,
            max_nodes: DEFAULT_MAX_NODES,
        }
    }
}

impl CrawlOptions {
    /// Sets `parallel`.
    #[must_use]
    pub fn parallel(self, parallel: usize) -> Self {
        Self { parallel, ..self }
    }

    /// Sets `max_nodes`.
    #[must_use]
    pub fn max_nodes(self, max_nodes: usize) -> Self {
        Self { max_nodes, ..self }
    }
}

/// Progress of a crawl.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
#[non_exhaustive]
pub struct CrawlProgress {
    /// Known nodes.
    pub discovered: usize,
    /// Known nodes that have answered, or are considered dead.
    pub resolved: usize,
    /// Requests sent.
    pub requests: u64,
}

impl Diagnostics<'_> {
    /// Crawls the whole network, beginning with the contacts of this node.
    ///
    /// Each node gets about log2(nodes / k) + 2 requests. The answers are not verified. Nodes that
    /// do not answer two requests in a row are considered dead; a refusal counts as an answer.
    ///
    /// # Errors
    /// [`NodeError::Query`] with [`QueryError::NoContacts`] if this node has no contacts,
    /// [`NodeError::Stopped`].
    ///
    /// # Cancel safety
    /// Dropping the future cancels the requests in flight, and discards the result.
    pub async fn crawl(self, options: CrawlOptions) -> Result<CrawlReport, NodeError> {
        self.crawl_until(options, std::future::pending(), |_| {})
            .await
    }

    /// Like [`crawl`](Self::crawl), but returns a partial result as soon as `stop` completes.
    /// `progress` is called after each request.
    ///
    /// # Errors
    /// As for [`crawl`](Self::crawl).
    ///
    /// # Cancel safety
    /// As for [`crawl`](Self::crawl).
    pub async fn crawl_until(
        self,
        options: CrawlOptions,
        stop: impl Future<Output = ()> + Send,
        progress: impl FnMut(CrawlProgress) + Send,
    ) -> Result<CrawlReport, NodeError> {
        let started = Instant::now();
        let contacts = self.node.peers().contacts().await?;
        if contacts.is_empty() {
            return Err(QueryError::NoContacts.into());
        }
        let contacts = contacts.into_iter().map(|(_, contact)| contact);
        let mut crawler = Crawler::new(self.node.id(), options.max_nodes, contacts);
        let stopped = tokio::select! {
            biased;
            () = stop => true,
            ended = self.run_crawler(&mut crawler, options.parallel, progress) => {
                ended?;
                false
            }
        };
        Ok(crawler.report(!self.node.is_client(), stopped, started.elapsed()))
    }

    /// The peers that a crawl reaches.
    pub(crate) async fn reachable_peers(self) -> Result<Vec<Contact<NodeAddress>>, NodeError> {
        let contacts = self.node.peers().contacts().await?;
        let contacts = contacts.into_iter().map(|(_, contact)| contact);
        let mut crawler = Crawler::new(self.node.id(), DEFAULT_MAX_NODES, contacts);
        self.run_crawler(&mut crawler, DEFAULT_PARALLEL, |_| {})
            .await?;

        let nodes = crawler.nodes.into_iter();
        let alive = nodes.filter(|(_, node)| node.state.is_alive());
        Ok(Vec::from_iter(
            alive.map(|(id, node)| Contact::new(id, node.address)),
        ))
    }

    /// Sends the requests of a crawl, `parallel` at a time, until it is complete. If the future is
    /// dropped, `crawler` has the partial result.
    async fn run_crawler(
        self,
        crawler: &mut Crawler<NodeAddress>,
        parallel: usize,
        mut progress: impl FnMut(CrawlProgress),
    ) -> Result<(), NodeError> {
        let parallel = parallel.clamp(1, MAX_PARALLEL);
        let mut in_flight = FuturesUnordered::new();
        loop {
            while in_flight.len() < parallel
                && let Some(dump) = crawler.next()
            {
                let request = self.ask_closest(dump.contact.clone(), dump.target());
                in_flight.push(async move { (dump, request.await) });
            }
            let Some((dump, ended)) = in_flight.next().await else {
                return Ok(());
            };
            match ended {
                Ok(answer) => crawler.on_contacts(dump, answer.contacts, answer.rtt),
                Err(NodeError::Query(error)) => crawler.on_failed(dump, error),
                Err(stopped) => return Err(stopped),
            }
            progress(crawler.progress());
        }
    }
}
