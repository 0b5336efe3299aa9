//! The query parameters and the JSON bodies of the API. `kad-node --json` prints the same bodies.
//!
//! Keys and node ids are 64 hexadecimal digits, and sizes are bytes. Later versions may add fields.

mod batches;
mod browsers;
mod files;
mod kept;
mod members;
mod node;
mod pairs;
mod problem;
mod records;
mod roster;
mod services;
mod set_aside;
mod time;

pub(crate) use self::batches::*;
pub(crate) use self::browsers::*;
pub(crate) use self::files::*;
pub(crate) use self::kept::*;
pub(crate) use self::members::*;
pub(crate) use self::node::*;
pub(crate) use self::pairs::*;
pub use self::problem::*;
pub(crate) use self::records::*;
pub(crate) use self::roster::*;
pub(crate) use self::services::*;
pub(crate) use self::set_aside::*;
pub use self::time::*;

/// The request header with the secret of an encrypted file or of an invitation: the 64 digits after
/// the `#`.
pub(crate) const SECRET_HEADER: &str = "kad-secret";

/// The request header with the private key of a network's authority: the content of its key file.
pub(crate) const AUTHORITY_HEADER: &str = "kad-authority";

/// The request header with the expected bytes of an upload without `Content-Length`, for the early
/// check of space.
pub(crate) const SIZE_HEADER: &str = "kad-size";

/// The response header with the key of the file or record that a request has named.
pub(crate) const KEY_HEADER: &str = "kad-key";

/// The response header with the time at which a pair or a signed record expires, as in RFC 3339.
pub(crate) const EXPIRES_HEADER: &str = "kad-expires";

/// The response header with the horizon of a signed record, as in RFC 3339.
pub(crate) const HORIZON_HEADER: &str = "kad-horizon";

/// The response header with the id of the node that has written a key-value pair.
pub(crate) const WRITER_HEADER: &str = "kad-writer";

/// The response header that says whether a read quorum has answered: `true` or `false`.
pub(crate) const CONFIRMED_HEADER: &str = "kad-confirmed";

/// The response header with which a member says that it reaches no other member, on routes for
/// pins, names and services.
pub(crate) const ISOLATED_HEADER: &str = "kad-isolated";
