//! Any range of a file is read, and costs only its own chunks.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use futures::{StreamExt as _, TryStreamExt as _};
use kad_node::files::{GetFileError, Parity, PutFileOptions};
use kad_node::testing;

use super::pins::{Counting, put_expiring};
use crate::support::apps::{StartApp as _, client, read, server};
use crate::support::{CHUNK, noise};

#[test]
fn ranges_of_files_in_each_format_equal_slices_of_their_content() {
    testing::run(1, async |network| {
        let node = network.start_app(server()).await.unwrap();
        // An encrypted chunk has 16 bytes less content.
        let offsets = [
            0,
            1,
            CHUNK - 16,
            CHUNK,
            CHUNK + 1,
            40 * (CHUNK - 16),
            40 * CHUNK,
            64 * CHUNK + 7,
        ];
        for (encrypt, parity) in [
            (false, Parity::None),
            (false, Parity::default()),
            (true, Parity::default()),
        ] {
            for size in offsets {
                let bytes = noise(0, size);
                let options = PutFileOptions::default().encrypt(encrypt).parity(parity);
                let stored = node.files().put(&bytes[..], options, |_| ()).await.unwrap();
                let file = node.files().open(stored.reference()).await.unwrap();
                assert_eq!(file.size(), size as u64);
                for (start, end) in offsets
                    .into_iter()
                    .flat_map(|start| offsets.map(|end| (start, end)))
                {
                    let read = file
                        .read(start as u64..end as u64)
                        .map_ok(Vec::from)
                        .try_concat()
                        .await
                        .unwrap();
                    assert!(
                        read == bytes.get(start..end.min(size)).unwrap_or_default(),
                        "{start}..{end} of {size}"
                    );
                }
            }
        }
    });
}

#[test]
fn a_range_in_the_middle_reads_its_chunk_the_index_path_and_the_end_of_an_encrypted_file() {
    testing::run(1, async |network| {
        let disk = Arc::new(Counting::default());
        let node = network
            .start_app(server().store(disk.clone()))
            .await
            .unwrap();
        for (encrypt, records) in [(false, 3), (true, 5)] {
            let options = PutFileOptions::default().encrypt(encrypt);
            let stored = node
                .files()
                .put(&noise(0, 130 * CHUNK)[..], options, |_| ())
                .await
                .unwrap();
            disk.bodies_read.store(0, Relaxed);
            let file = node.files().open(stored.reference()).await.unwrap();
            let middle = 65 * CHUNK as u64;
            assert_eq!(
                file.read(middle..middle + 100)
                    .try_next()
                    .await
                    .unwrap()
                    .unwrap()
                    .len(),
                100
            );
            assert_eq!(disk.bodies_read.load(Relaxed), records);
        }
    });
}

#[test]
fn lost_chunks_are_restored_from_parity_and_beyond_that_the_stream_ends_with_an_error() {
    testing::run(1, async |network| {
        let disk = Arc::new(Counting::default());
        let bytes = noise(0, 60 * CHUNK);
        let server = network
            .start_app(server().store(disk.clone()))
            .await
            .unwrap();
        let key = put_expiring(&server, &bytes).await;
        let reader = network.start_app(client()).await.unwrap();
        let mut lost = bytes.chunks(CHUNK).skip(22);
        lost.by_ref().take(5).for_each(|chunk| disk.lose(chunk));
        assert!(read(&reader, key).await.unwrap() == bytes);

        disk.lose(lost.next().unwrap());
        let pieces: Vec<_> = reader
            .files()
            .open(key)
            .await
            .unwrap()
            .read(0..u64::MAX)
            .collect()
            .await;
        assert!(matches!(
            pieces[22..],
            [Err(GetFileError::LostStripe { stripe: 1, .. })]
        ));
    });
}
