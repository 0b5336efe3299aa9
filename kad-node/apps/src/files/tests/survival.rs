//! Which losses of records a file survives, with random losses.

use super::super::ErasureCode;
use super::*;

#[tokio::test]
async fn a_file_is_fetched_if_and_only_if_all_index_nodes_and_enough_chunks_of_each_stripe_remain()
{
    let plan = Plan {
        limits: super::super::tree::shape::tests::limits(CHUNK, 32),
        ..plan(8)
    };
    let options = plain().parity(ErasureCode::new(10, 6).unwrap());
    let mut whole = 0;
    let mut runs = 0;
    for seed in 0_u64..60 {
        let map = Map::default();
        let mut bytes = vec![0; 45 * CHUNK as usize];
        blake3::Hasher::new()
            .update(b"survival")
            .finalize_xof()
            .fill(&mut bytes);
        let stored = put::store(&map, plan, options.clone(), None, &bytes[..], |_| ())
            .await
            .unwrap();
        let in_order = map.calls.lock().unwrap().put_in_order.clone();
        // Each record except the root is lost with a probability of 1/4.
        let chance = |key: &Key| {
            let hash = blake3::hash(&[&seed.to_be_bytes()[..], &key.to_bytes()].concat());
            *key != stored.key && hash.as_bytes()[0] < 64
        };
        let lost: Vec<Key> = in_order.into_iter().filter(chance).collect();
        let content = |key: &Key| map.values.lock().unwrap()[key].0;
        let lost_indexes = lost
            .iter()
            .filter(|key| content(key) == Content::Index)
            .count();
        let lost_of = |stripe: &[u8]| {
            let chunks: Vec<_> = stripe
                .chunks(CHUNK as usize)
                .map(|chunk| Vec::from(chunk).into())
                .collect();
            let parity = ErasureCode::new(10, 6).unwrap().encode(&chunks);
            let keys = chunks
                .iter()
                .chain(&parity)
                .map(|chunk| immutable_key(Content::CHUNK, chunk));
            keys.filter(|key| lost.contains(key)).count()
        };
        let enough = bytes
            .chunks(10 * CHUNK as usize)
            .all(|stripe| lost_of(stripe) <= 6);
        for key in &lost {
            map.values.lock().unwrap().remove(key);
        }
        let mut sink = Vec::new();
        let file = stored.reference();
        let fetched = fetch_with(
            &map,
            plan,
            GetFileOptions::default(),
            &file,
            &mut sink,
            |_| (),
        )
        .await;
        assert_eq!(
            fetched.is_ok(),
            lost_indexes == 0 && enough,
            "seed {seed}: {fetched:?}"
        );
        assert!(fetched.is_err() || sink == bytes);
        whole += usize::from(fetched.is_ok());
        runs += 1;
    }
    assert!(
        whole > 5 && whole < runs - 5,
        "some files must survive and some must not: {whole} of {runs} did"
    );
}
