use std::sync::Arc;
use std::time::Duration;

use kad_core::record::Content;
use kad_core::{Keypair, Record};
use kad_dht::unstable::Environment;
use kad_store::Limits;

use super::*;
use crate::files::DEFAULT_UNDO_PERIOD;
use crate::members::shared_set::entry::Author;
use crate::members::{self, JoinFile, MAX_PINS_PER_KEY};

/// The store of a member with its hooks, but without its tasks.
struct Member {
    store: Store,
    rules: Rules,
    members: members::State,
    files: Arc<State>,
}

fn join_file(authority: u8, name: &str) -> JoinFile {
    let authority = Keypair::from_secret(&[authority; 32]);
    let keypair = Keypair::from_secret(blake3::hash(name.as_bytes()).as_bytes());
    let [network, name] = ["family", name].map(|name| name.parse().unwrap());
    JoinFile::new(&authority, network, name, keypair, true)
}

fn sign(member: &str, collection: Collection, payload: &serde_json::Value) -> Record {
    let author = Author::of_member(&join_file(1, member));
    let signed = author.sign(
        collection,
        payload.to_string().as_bytes(),
        UnixTime::system(),
    );
    signed.unwrap()
}

fn addition(member: &str, file: Key, label: &str) -> Record {
    let file = file.to_string();
    let payload = serde_json::json!({
        "nonce": file, "file": file, "reason": {"label": label}, "since": 0, "replaces": [],
    });
    sign(member, Collection::Additions, &payload)
}

fn removal(member: &str, id: Key) -> Record {
    let payload = serde_json::json!({"remove": [id.to_string()]});
    sign(member, Collection::Removals, &payload)
}

impl Member {
    fn open(store: Store) -> Self {
        let file = join_file(1, "home");
        let rules = Rules::new(file.network_id(), &file.parameters);
        let environment = Environment::default();
        let files = State::new(Some(&file), None, DEFAULT_UNDO_PERIOD, &environment);
        let files = Arc::new(files.unwrap());
        let members = members::State::new(Some(&file), files.clone(), &environment);
        let mut member = Self {
            store,
            rules: rules.clone(),
            members,
            files,
        };
        member.members.on_open(&mut member.store, &rules).unwrap();
        member
    }

    fn record(&self, content: Content, value: &[u8]) -> Record {
        let now = UnixTime::system();
        let expiry = now + Duration::from_secs(3600);
        Record::with_content(content, value, expiry, &self.rules, now).unwrap()
    }

    /// Returns whether the record was stored.
    fn receive(&mut self, record: &Record) -> bool {
        let put = Put::new(record);
        let refusal = self.members.before_put(&mut self.store, put).unwrap();
        refusal.is_none() && self.store.put(put).unwrap().is_acknowledgement()
    }

    /// Receives the pin of a new value, and returns its key.
    fn receive_pin(&mut self) -> Key {
        let value = self.record(Content::PLAIN, b"pinned");
        assert!(self.receive(&value) && self.receive(&addition("office", value.key(), "")));
        value.key()
    }

    fn is_pinned(&mut self, file: Key) -> bool {
        let row = self.store.update_meta(|meta| FILES.get(meta, [file]));
        row.unwrap().is_some()
    }

    fn may_delete(&mut self) -> bool {
        let ask = |meta: &mut Meta<'_>| {
            Ok(self.files.may_delete(meta)? && self.members.may_delete(meta)?)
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

    /// Counts as many entries of a member as a collection allows.
    fn use_up_quota(&mut self, member: &str, collection: Collection) {
        let id = join_file(1, member).certificate().id();
        let fill = |meta: &mut Meta<'_>| {
            (0..MAX_PINS_PER_KEY).try_for_each(|_| quota::add(meta, id, Some(collection)))
        };
        self.store.update_meta(fill).unwrap();
    }
}

fn empty_store() -> Store {
    Store::in_memory(Limits::default()).with_shared_set()
}

#[test]
fn a_member_deletes_nothing_before_it_has_compared_the_set_and_retained_its_pins() {
    let mut member = Member::open(empty_store());
    assert!(!member.may_delete());
    member.members.set_current(true);
    assert!(member.may_delete());
    let file = member.receive_pin();
    assert!(!member.may_delete());
    member.finish_retaining(file);
    assert!(member.may_delete());
}

#[test]
fn entries_that_are_changed_unsigned_too_long_or_from_another_network_are_not_stored() {
    let mut member = Member::open(empty_store());
    let file = Key::default();
    let valid = addition("office", file, "").value();
    let mut values = Vec::new();
    for index in 0..valid.len() {
        let mut changed = valid.to_vec();
        changed[index] ^= 1;
        values.extend([changed, valid[..index].to_vec()]);
    }
    values.extend((0..6).map(|collection| vec![collection; 97]));
    let stranger = Author::of_member(&join_file(2, "office"));
    let foreign = stranger.sign(Collection::Certificates, b"", UnixTime::system());
    values.push(foreign.unwrap().value().to_vec());
    values.push(addition("office", file, &"x".repeat(3000)).value().to_vec());
    for value in values {
        assert!(!member.receive(&member.record(Content::SHARED, &value)));
    }
    assert_eq!(member.store.stored_bytes(), 0);
    assert!(!member.is_pinned(file));
}

#[test]
fn only_its_owner_removes_a_pin_and_can_do_so_beyond_its_limit_of_entries() {
    let mut member = Member::open(empty_store());
    let file = Key::default();
    let added = addition("office", file, "first");
    assert!(member.receive(&added));
    assert!(member.receive(&removal("thief", added.key())));
    assert!(member.is_pinned(file));

    member.use_up_quota("office", Collection::Additions);
    member.use_up_quota("office", Collection::Removals);
    assert!(!member.receive(&addition("office", file, "second")));
    assert!(!member.receive(&removal("office", Key::default())));
    assert!(
        member.receive(&added),
        "a stored entry does not count again"
    );
    assert!(member.receive(&removal("office", added.key())));
    assert!(!member.is_pinned(file));
    assert!(member.receive(&addition("thief", file, "own quota")));
}
