//! Separates the datagrams of a received batch.

/// Removes every datagram for which `take` returns true and closes the gaps. Returns the remaining
/// bytes.
///
/// With GRO, a batch has several datagrams of one sender, each of `stride` bytes except for a
/// shorter last one. Only whole datagrams are removed, so this also holds for the rest.
pub(crate) fn extract(
    batch: &mut [u8],
    stride: usize,
    mut take: impl FnMut(&[u8]) -> bool,
) -> usize {
    let stride = if stride == 0 { batch.len() } else { stride };
    let mut read = 0;
    let mut kept = 0;
    while read < batch.len() {
        let end = batch.len().min(read + stride);
        if !take(&batch[read..end]) {
            if kept != read {
                batch.copy_within(read..end, kept);
            }
            kept += end - read;
        }
        read = end;
    }
    kept
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_batch_is_split_into_quic_and_other_datagrams(
            first_bytes in prop::collection::vec(any::<u8>(), 0..20),
            stride in 1usize..60,
            cut in 0usize..60,
        ) {
            // The oracle: a list of datagrams, parted as a list.
            let mut datagrams: Vec<Vec<u8>> = first_bytes
                .iter()
                .enumerate()
                .map(|(n, &first)| [vec![first], vec![n as u8; stride - 1]].concat())
                .collect();
            if let Some(last) = datagrams.last_mut() {
                last.truncate(1 + cut % stride);
            }
            let mut batch = datagrams.concat();
            let mut taken = Vec::new();
            let left = extract(&mut batch, stride, |datagram| {
                let is_ours = datagram[0] & 0x40 == 0;
                if is_ours {
                    taken.push(datagram.to_vec());
                }
                is_ours
            });

            let (quic, ours): (Vec<_>, Vec<_>) = datagrams.into_iter().partition(|datagram| datagram[0] & 0x40 != 0);
            prop_assert_eq!(taken, ours);
            // As quinn takes it apart.
            let again: Vec<_> = batch[..left].chunks(stride).map(<[u8]>::to_vec).collect();
            prop_assert_eq!(again, quic);
        }
    }

    #[test]
    fn a_batch_without_a_stride_is_one_datagram() {
        let mut taken = Vec::new();
        assert_eq!(
            extract(&mut [0x01, 0x40], 0, |datagram| {
                taken.push(datagram.to_vec());
                true
            }),
            0
        );
        assert_eq!(taken, [[0x01, 0x40]]);
        assert_eq!(extract(&mut [], 0, |_| panic!("there is nothing")), 0);
    }
}
