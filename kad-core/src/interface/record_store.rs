//! The interface between an endpoint and its records.

use crate::{Keypair, Rules, StoreOp, StoreReply, UnixTime};

/// The records of an [`Endpoint`](crate::endpoint::Endpoint).
///
/// `kad_store::Store` implements this trait, in memory and on any database. Implement it yourself
/// only without `std`, or to wrap another store.
pub trait RecordStore {
    /// Carries out an operation. Each variant of [`StoreReply`] names the operations that it
    /// answers, and [`StoreReply::Failed`] answers any operation. The endpoint waits for the call,
    /// and peers wait 2 s for the endpoint.
    ///
    /// Writes must be durable when the call returns. Records that are read must be
    /// [verified](crate::Record::verify) by `rules`. `signers` are the keys with which
    /// [`StoreOp::Due`] [reissues](crate::record::reissue) leased records.
    fn execute(
        &mut self,
        op: StoreOp,
        signers: &[Keypair],
        rules: &Rules,
        now: UnixTime,
    ) -> StoreReply;
}
