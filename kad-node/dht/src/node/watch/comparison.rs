//! Compares the view of a watch with the digests of one holder.

use std::collections::BTreeSet;

use kad_core::protocol::{FindValue, Found, Request, Response, Want};
use kad_core::{Contact, Subkey};
use kad_net::Transport as _;
use kad_net::quic::NodeAddress;
use tokio::sync::watch;
use tokio::time::timeout;

use super::subscriptions::ANSWER_TIMEOUT;
use super::view::View;
use crate::Node;
use crate::connectivity::given_address::request_codec;

/// The pages of a full view.
const MAX_PAGES: usize = 64;

/// Whether a holder has a record that the view lacks, or fails to show that it has none.
pub(super) async fn is_ahead(
    node: &Node,
    holder: &Contact<NodeAddress>,
    view: &watch::Sender<View>,
) -> bool {
    let digests = timeout(ANSWER_TIMEOUT, digests_of(node, holder, view)).await;
    let Ok(Some(digests)) = digests else {
        return true;
    };
    let known = BTreeSet::from_iter(view.borrow().records().map(|record| record.digest()));
    !digests.is_subset(&known)
}

/// The digests of all records that a holder has under the key of a view; `None` if a request fails.
async fn digests_of(
    node: &Node,
    holder: &Contact<NodeAddress>,
    view: &watch::Sender<View>,
) -> Option<BTreeSet<[u8; 32]>> {
    let mut query = {
        let view = view.borrow();
        FindValue {
            key: view.key,
            kind: view.kind,
            min_version: 0,
            after: None,
            until: Some(Subkey::from_limbs([u64::MAX; 4])),
            want: Want::Digest,
        }
    };

    let mut digests = BTreeSet::new();
    for _ in 0..MAX_PAGES {
        let Response::Values { found, next, .. } = ask(node, holder, query).await? else {
            return None;
        };
        digests.extend(found.iter().map(|found| match found {
            Found::Digest { digest, .. } => *digest,
            Found::Record(record) => record.digest(),
        }));
        if next <= query.after {
            return Some(digests);
        }
        query.after = next;
    }
    None
}

async fn ask(
    node: &Node,
    holder: &Contact<NodeAddress>,
    query: FindValue,
) -> Option<Response<NodeAddress>> {
    let inner = &node.inner;
    let request = Request::FindValue(query);
    let codec = request_codec(&inner.codec, inner.external_address.as_ref());
    let frame = codec.encode_request(node.now(), node.is_client(), &request);
    let answer = inner.transport.request(holder, frame.ok()?).await.ok()?;
    let response = codec.decode_response(node.now(), answer.frame, &request);
    response.ok()
}
