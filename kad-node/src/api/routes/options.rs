//! The options of operations, from the parameters of a request.

use std::time::Duration;

use crate::api::types::{Code, Problem, QuorumQuery, WriteQuery};
use crate::api::{Api, extract};
use crate::operations::PutMany;
use crate::operations::kind::{HasLease, HasTtl};
use crate::{DEFAULT_TTL, Put, Stored};

/// The largest k of any network.
const MAX_QUORUM: usize = 32;

/// Checks the parameter `quorum`.
pub(super) fn quorum(given: Option<u8>) -> Result<Option<usize>, Problem> {
    extract::count("quorum", given, MAX_QUORUM)
}

/// The checked parameters of a write, with their defaults.
#[derive(Clone, Copy)]
pub(super) struct WriteParameters {
    /// `None` for a record that stays until it is replaced.
    pub(super) ttl: Option<Duration>,
    pub(super) republish: bool,
    pub(super) quorum: Option<usize>,
    wait_for_all: bool,
}

impl WriteParameters {
    /// Sets all options of a put.
    pub(super) fn apply<K: HasTtl + HasLease>(self, put: Put<K>) -> Put<K> {
        let put = self.apply_quorum(put).ttl(self.ttl);
        if self.republish { put.republish() } else { put }
    }

    /// Sets all options of a bulk write.
    pub(super) fn apply_to_many<K: HasTtl + HasLease>(self, put: PutMany<'_, K>) -> PutMany<'_, K> {
        let mut put = put.quorum(self.quorum).ttl(self.ttl);
        if self.wait_for_all {
            put = put.wait_for_all();
        }
        if self.republish { put.republish() } else { put }
    }

    /// Sets the options that every write has, also a deletion.
    pub(super) fn apply_quorum<K>(self, put: Put<K>) -> Put<K> {
        let put = put.quorum(self.quorum);
        if self.wait_for_all {
            put.wait_for_all()
        } else {
            put
        }
    }
}

impl Api {
    /// Prepares the write of a record, and returns its [options](Self::put_options).
    pub(super) async fn write_options(
        &self,
        query: &WriteQuery,
        republished_ttl: Duration,
    ) -> Result<WriteParameters, Problem> {
        let options = self.put_options(query, republished_ttl)?;
        self.prepare_write().await?;
        Ok(options)
    }

    /// Prepares the write of key-value pairs, and returns its options.
    pub(super) async fn pair_options(
        &self,
        query: &WriteQuery,
    ) -> Result<WriteParameters, Problem> {
        self.lasting_options(query, Self::may_write_lasting_pairs)
            .await
    }

    /// Prepares the write of a signed record, and returns its options.
    pub(super) async fn signed_options(
        &self,
        query: &WriteQuery,
        has_horizon: bool,
    ) -> Result<WriteParameters, Problem> {
        if has_horizon && query.ttl.is_some() {
            let detail = "a signed record takes either a TTL or a horizon";
            return Err(Problem::new(Code::Conflict, detail));
        }

        let mut options = self.lasting_options(query, Self::is_trusted).await?;
        if has_horizon {
            options.ttl = None;
            // Trusted nodes store the record until its horizon without a keeper.
            options.republish &= query.republish.is_some() || !self.is_trusted();
        }
        Ok(options)
    }

    /// The options of a record that needs no TTL if it `may_last`, which is known once the node has joined.
    async fn lasting_options(
        &self,
        query: &WriteQuery,
        may_last: fn(&Self) -> bool,
    ) -> Result<WriteParameters, Problem> {
        let mut options = self.write_options(query, self.node.rules().max_ttl).await?;
        if query.ttl.is_none() && query.republish != Some(false) && may_last(self) {
            options.ttl = None;
        }
        Ok(options)
    }

    /// Whether this node or the holders keep a pair without a TTL. The node must have joined.
    pub(super) fn may_write_lasting_pairs(&self) -> bool {
        !self.shared.options.is_temporary || self.is_trusted()
    }

    fn is_trusted(&self) -> bool {
        self.node.diagnostics().network_kind().is_trusted()
    }

    /// Sends a write that has no choice of TTL.
    pub(super) async fn write_with_quorum<K>(
        &self,
        put: Put<K>,
        query: QuorumQuery,
    ) -> Result<Stored, Problem> {
        let options = self.write_options(&query.into(), DEFAULT_TTL).await?;
        Ok(options.apply_quorum(put).await?)
    }

    /// The options of a write, which is republished unless it has a TTL. `republished_ttl` is the
    /// default TTL of a republished write.
    pub(super) fn put_options(
        &self,
        query: &WriteQuery,
        republished_ttl: Duration,
    ) -> Result<WriteParameters, Problem> {
        let quorum = quorum(query.quorum)?;
        if query.republish == Some(true) {
            self.check_lasting()?;
        }

        let republishes_by_default = query.ttl.is_none() && !self.shared.options.is_temporary;
        let republish = query.republish.unwrap_or(republishes_by_default);
        let max_ttl = self.node.rules().max_ttl;
        let ttl = match query.ttl {
            Some(ttl) => ttl.0,
            None if republish => republished_ttl.min(max_ttl),
            None => DEFAULT_TTL.min(max_ttl),
        };
        Ok(WriteParameters {
            ttl: Some(ttl),
            republish,
            quorum,
            wait_for_all: query.wait_for_all,
        })
    }
}
