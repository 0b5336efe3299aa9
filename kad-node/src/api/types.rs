//! The query parameters and the JSON bodies of the API. `kad-node --json` prints the same bodies.
//!
//! Keys and node ids are 64 hexadecimal digits, and sizes are bytes. Later versions may add fields.

mod browsers;
mod files;
mod members;
mod node;
mod problem;
mod records;
mod services;
mod time;

pub use self::browsers::*;
pub use self::files::*;
pub use self::members::*;
pub use self::node::*;
pub use self::problem::*;
pub use self::records::*;
pub use self::services::*;
pub use self::time::*;

/// The request header with the secret of an encrypted file or of an invitation: the 64 digits after
/// the `#`.
pub const SECRET_HEADER: &str = "kad-secret";

/// The request header with the private key of a network's authority: the content of its key file.
pub const AUTHORITY_HEADER: &str = "kad-authority";

/// The request header with the expected bytes of an upload without `Content-Length`, for the early
/// check of space.
pub const SIZE_HEADER: &str = "kad-size";

/// The response header with the key of the file or record that a request has named.
pub const KEY_HEADER: &str = "kad-key";

/// The response header with the time at which a pair or a signed record expires, as in RFC 3339.
pub const EXPIRES_HEADER: &str = "kad-expires";

/// The response header with the id of the node that has written a key-value pair.
pub const WRITER_HEADER: &str = "kad-writer";

/// The response header with which a member says that it reaches no other member, on routes for
/// pins, names and services.
pub const ISOLATED_HEADER: &str = "kad-isolated";
