//! The state of a node in its cluster. It is a row of the store, so that it is lost or restored together
//! with the records.

use kad_core::{NetworkId, StoreReply};

use super::Store;
use crate::StoreError;

/// The row has the id of the network, and then the state.
const ROW: &[u8] = b"state/roster";

impl Store {
    /// Answers [`StoreOp::LoadRoster`](kad_core::StoreOp::LoadRoster). The state of another network is
    /// ignored.
    ///
    /// # Errors
    /// Errors of the backend.
    pub fn load_roster(&mut self, network: NetworkId) -> Result<StoreReply, StoreError> {
        let row = self.update_meta(|meta| meta.get(ROW))?;
        let prefix = network.as_bytes();
        Ok(StoreReply::Roster {
            state: row
                .filter(|row| row.starts_with(prefix))
                .map(|row| row.slice(prefix.len()..)),
            has_records: self.usage().records > 0,
            is_durable: self.tables.backend.is_durable(),
        })
    }

    /// Carries out [`StoreOp::SaveRoster`](kad_core::StoreOp::SaveRoster). The next
    /// [`flush`](Self::flush) makes the state durable.
    ///
    /// # Errors
    /// As for [`update_meta`](Self::update_meta).
    pub fn save_roster(&mut self, network: NetworkId, state: &[u8]) -> Result<(), StoreError> {
        self.update_meta(|meta| {
            meta.insert(ROW, [network.as_bytes(), state].concat());
            Ok(())
        })
    }
}
