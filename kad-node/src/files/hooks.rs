//! The hooks of files and pins in the DHT node and in the members.

use futures::future::BoxFuture;
use kad_core::raw::{Origin, Slot};
use kad_core::{Key, Kind, NodeId, Record, Rules, Verdict};
use kad_net::WireAddress;
use kad_store::{Meta, Put, Reader, Store, StoreError};

use super::pins::pinner;
use super::purge;
use super::state::State;
use super::tables::names::{FORMER_IDS, NAMES};
use super::tables::{self, UNRETAINED, additions, leases};
use crate::dht::hooks::{Application, HookFuture, StoreHooks};
use crate::members::PinList;
use crate::{ApplicationProblem, DenyList, Node};

impl StoreHooks for State {
    fn after_put(
        &self,
        store: &mut Store,
        put: Put<'_>,
        verdict: Verdict,
    ) -> Result<(), StoreError> {
        let record = put.record;
        if self.is_member && record.kind() == Kind::Immutable {
            let is_pinned = store.update_meta(|meta| leases::has_file(meta, record.key()))?;
            if is_pinned {
                store.retain(record.key())?;
            }
        }
        if matches!(put.origin, Origin::Pin { .. }) && verdict.is_acknowledgement() {
            store.update_meta(|meta| tables::on_pinned(meta, record))?;
        }
        Ok(())
    }

    fn on_flushed(&self) {
        let mut unreported = self.unreported.lock();
        unreported
            .drain(..)
            .for_each(|file| self.on_pin_changed(file));
    }

    fn on_lost(&self, meta: &mut Meta<'_>, slot: &Slot) -> Result<(), StoreError> {
        tables::on_lost(meta, slot)
    }

    fn on_unpin(&self, meta: &mut Meta<'_>, slot: &Slot) -> Result<bool, StoreError> {
        tables::on_unpin(meta, slot, self.is_member)
    }

    fn may_delete(&self, meta: &Meta<'_>) -> Result<bool, StoreError> {
        Ok(!self.is_member || UNRETAINED.list(meta, &[], None, 1)?.is_empty())
    }

    fn parts_of_denied(
        &self,
        reader: &Reader,
        denied: &DenyList,
        rules: &Rules,
    ) -> Result<Vec<Slot>, StoreError> {
        purge::parts_of_denied(reader, denied, rules)
    }
}

impl<A: WireAddress> Application<A> for State {
    fn name(&self) -> &'static str {
        "pins"
    }

    fn run(&self, node: Node<A>) -> BoxFuture<'static, ()> {
        Box::pin(pinner::run(node))
    }

    fn before_health_check<'a>(
        &'a self,
        node: &'a Node<A>,
    ) -> HookFuture<'a, Option<ApplicationProblem>> {
        Box::pin(node.pins().check_shared())
    }

    fn check_health<'a>(
        &'a self,
        node: &'a Node<A>,
        is_degraded: bool,
    ) -> HookFuture<'a, Option<ApplicationProblem>> {
        Box::pin(node.pins().check_health(is_degraded))
    }
}

impl PinList for State {
    fn apply(&self, meta: &mut Meta<'_>, id: Key, payload: &[u8]) -> Result<bool, StoreError> {
        let Ok(edit) = serde_json::from_slice(payload) else {
            return Ok(false);
        };
        let files = additions::apply(meta, id, edit)?;
        self.unreported.lock().extend(files);
        Ok(true)
    }

    fn is_name(&self, meta: &Meta<'_>, key: Key) -> Result<bool, StoreError> {
        NAMES.has_any(meta, key)
    }

    fn add_signed(&self, meta: &mut Meta<'_>, record: &Record) -> Result<(), StoreError> {
        tables::on_pinned(meta, record)
    }

    fn remove_signed(&self, store: &mut Store, slot: &Slot) -> Result<(), StoreError> {
        store.unpin(slot, true)?;
        store.update_meta(|meta| tables::remove_pins_of_signed(meta, slot).map(drop))
    }

    fn add_former_id(&self, meta: &mut Meta<'_>, id: NodeId) {
        FORMER_IDS.insert(meta, [id.to_key()], &());
    }

    fn parity(&self) -> String {
        self.parity.to_string()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use kad_core::raw::{Content, Source};
    use kad_core::{Keypair, UnixTime};
    use kad_store::Limits;

    use super::*;
    use crate::members::shared_set::Collection;
    use crate::members::{self, JoinFile};

    /// The store of a member with its hooks, but without its tasks.
    struct Member {
        store: Store,
        rules: Rules,
        members: members::State,
        files: Option<Arc<State>>,
    }

    impl Member {
        fn open(store: Store, has_files: bool) -> Self {
            let [authority, keypair] = [1, 2].map(|secret| Keypair::from_secret(&[secret; 32]));
            let [network, name] = ["family", "home"].map(|name| name.parse().unwrap());
            let file = JoinFile::new(&authority, network, name, keypair, true);
            let rules = Rules::new(file.network_id(), &file.parameters);
            let builder = Node::builder().membership(file);
            let files = has_files.then(|| Arc::new(State::new(&builder).unwrap()));
            let (_, members) = members::State::new(builder, files.clone().map(|files| files as _));
            let mut member = Self {
                store,
                rules: rules.clone(),
                members,
                files,
            };
            member.members.on_open(&mut member.store, &rules).unwrap();
            member
        }

        fn put(&mut self, content: Content, value: &[u8]) -> Key {
            let now = UnixTime::system();
            let expiry = now + Duration::from_secs(3600);
            let record = &Record::with_content(content, value, expiry, &self.rules, now).unwrap();
            self.members.before_put(&mut self.store, record).unwrap();
            let origin = Origin::Peer(Source::UNKNOWN);
            self.store
                .put(Put {
                    record,
                    expected: None,
                    origin,
                })
                .unwrap();
            record.key()
        }

        /// Receives the pin of a new value, and returns its key.
        fn receive_pin(&mut self) -> Key {
            let file = self.put(Content::PLAIN, b"pinned");
            let edit = serde_json::json!({
                "add": {"nonce": file.to_string(), "file": file.to_string(), "reason": {"label": ""}, "since": 0},
                "remove": [],
            });
            self.put(
                Content::SHARED,
                &Collection::Pins.entry(edit.to_string().as_bytes()),
            );
            file
        }

        fn may_delete(&mut self) -> bool {
            let ask = |meta: &mut Meta<'_>| {
                let files = self
                    .files
                    .iter()
                    .all(|files| files.may_delete(meta).unwrap());
                Ok(files && self.members.may_delete(meta)?)
            };
            self.store.update_meta(ask).unwrap()
        }

        fn finish_retaining(&mut self, file: Key) {
            let finish = |meta: &mut Meta<'_>| {
                UNRETAINED.remove(meta, [file]);
                Ok(())
            };
            self.store.update_meta(finish).unwrap();
        }
    }

    fn empty_store() -> Store {
        Store::in_memory(Limits::default()).with_shared_set()
    }

    #[test]
    fn a_member_deletes_nothing_before_it_has_compared_the_set_and_retained_its_pins() {
        let mut member = Member::open(empty_store(), true);
        assert!(!member.may_delete());
        member.members.set_current(true);
        assert!(member.may_delete());
        let file = member.receive_pin();
        assert!(!member.may_delete());
        member.finish_retaining(file);
        assert!(member.may_delete());
    }

    #[test]
    fn a_member_without_files_deletes_nothing_after_the_first_pin_and_a_later_start_lists_the_pin()
    {
        let mut member = Member::open(empty_store(), false);
        member.members.set_current(true);
        assert!(member.may_delete());
        let file = member.receive_pin();
        assert!(!member.may_delete());
        member.store.flush().unwrap();

        let mut member = Member::open(member.store, true);
        member.members.set_current(true);
        assert!(!member.may_delete(), "the file is not retained yet");
        member.finish_retaining(file);
        assert!(member.may_delete());
    }
}
