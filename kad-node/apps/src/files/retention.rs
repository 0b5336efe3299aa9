//! A member's part in a pin of its network: it retains the records of the file that it holds, and
//! checks that other members hold the remaining records. Both read only index nodes. Repair decides
//! which members hold a chunk.

use std::collections::HashSet;

use kad_core::Key;
use kad_dht::NodeError;
use kad_dht::unstable::{Check, HolderCounter};

use super::download::Root;
use super::fetcher::Fetcher;
use super::lease::Lease;
use super::tree::Step;
use super::{Files, GetFileError};
use crate::files::tables::{PAGE_SIZE, leases};

impl Lease<'_> {
    /// Adds all records of a file to the lease, and retains those that the store has, even if they
    /// have expired. It continues after a missing index node, and fails at the end.
    pub(crate) async fn retain_file(&self, key: Key) -> Result<(), GetFileError> {
        let plan = self.node.files().plan(1);
        // An expired index node can be read only once it is retained.
        self.retain(vec![key]).await?;
        let Some(mut tree) = Root::fetch(self, plan, key).await?.reader else {
            return Ok(());
        };
        let fetcher = Fetcher::new(self, plan, None);
        let mut indexes = HashSet::new();
        let mut chunks = Vec::new();
        let mut result = Ok(());
        loop {
            match tree.step() {
                Step::Stripe(stripe) => chunks.extend(stripe.keys()),
                Step::Index(at) if !indexes.insert(at.key) => tree.skip(),
                Step::Index(at) => {
                    self.retain(vec![at.key]).await?;
                    result = result.and(
                        fetcher
                            .open_index(&mut tree, at)
                            .await
                            .map(drop)
                            .inspect_err(|_| tree.skip()),
                    );
                }
                Step::Done => return self.retain(chunks).await.and(result),
            }
            if chunks.len() >= PAGE_SIZE {
                self.retain(std::mem::take(&mut chunks)).await?;
            }
        }
    }

    /// Checks that a member which answers has each record of the lease, and returns the bytes of
    /// the file's data chunks. Lost chunks are restored if the file has parity.
    pub(crate) async fn check_file(&self, key: Key) -> Result<u64, GetFileError> {
        let files = self.node.files();
        let root = Root::fetch(self, files.plan(1), key).await?;
        match self
            .first_missing()
            .await
            .map_err(|source| lookup_error(key, source))?
        {
            None => Ok(root.total()),
            Some(_)
                if root
                    .shape()
                    .is_some_and(|shape| shape.format.code.is_some()) =>
            {
                let repair = Box::pin(files.repair(key, |_| ())).await?;
                match repair.failed {
                    0 => Ok(root.total()),
                    records => Err(GetFileError::NotPinned { records }),
                }
            }
            Some(key) => Err(GetFileError::NoHolder { key }),
        }
    }

    async fn retain(&self, records: Vec<Key>) -> Result<(), GetFileError> {
        let (Some(&first), id) = (records.first(), self.id) else {
            return Ok(());
        };
        let queued = self
            .node
            .internals()
            .storage()
            .enqueue(move |store| leases::retain(store, id, &records))
            .await;
        queued.await.map_err(|source| lookup_error(first, source))
    }

    async fn first_missing(&self) -> Result<Option<Key>, NodeError> {
        let node = self.node;
        let id = self.id;
        let counter = HolderCounter::new(node, Check::Index, 1);
        let mut after = None;
        loop {
            let page = node
                .internals()
                .read_meta(move |meta| leases::RECORDS.list(meta, &[id], after, PAGE_SIZE))
                .await?;
            let Some(&(last, ())) = page.last() else {
                return Ok(None);
            };
            after = Some(last);
            let keys = page.into_iter().map(|([_, key], ())| key);
            let keys = Vec::from_iter(keys.filter(|key| !node.internals().reader().may_hold(*key)));
            let counts = counter.count(&keys).await?;
            if let Some(position) = counts.iter().position(|count| count.holders == 0) {
                return Ok(Some(keys[position]));
            }
        }
    }
}

impl Files<'_> {
    /// The bytes of the data chunks of a file. Fetches only its root.
    pub(crate) async fn size(self, key: Key) -> Result<u64, GetFileError> {
        Ok(Root::fetch(self.node, self.plan(1), key).await?.total())
    }
}

const fn lookup_error(key: Key, source: NodeError) -> GetFileError {
    GetFileError::Lookup {
        offset: 0,
        key,
        source,
    }
}
