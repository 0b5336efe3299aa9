//! The URL of a database, its password and its TLS settings.

use std::error::Error;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{env, fmt, fs, io};

use percent_encoding::percent_decode_str;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject as _;
use rustls::{ClientConfig, RootCertStore};
use tokio_postgres::Config;
use tokio_postgres::config::{Host, SslMode, TargetSessionAttrs};
use tokio_postgres_rustls::MakeRustlsConnect;

/// PostgreSQL truncates longer names, so two nodes could get the same schema.
const MAX_SCHEMA_BYTES: usize = 63;

/// The time for a TCP handshake, before the next host is tried.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Idle connections are probed at this interval, and closed after two lost probes.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(2);

/// Where and how a [`PostgresBackend`](super::PostgresBackend) connects. `Debug` omits the
/// password.
#[derive(Clone)]
pub struct PostgresConfig {
    pub(super) client: Config,
    pub(super) tls: MakeRustlsConnect,
    pub(super) schema: String,
}

/// A URL that cannot be used. The message never repeats the URL.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConfigError {
    /// The URL contains a password, which would be visible in process lists and logs.
    #[error(
        "the PostgreSQL URL contains a password; set PGPASSWORD, or add password_file=FILE to the \
         URL"
    )]
    PasswordInUrl,
    /// The URL is malformed, or has an unknown parameter.
    #[error("the PostgreSQL URL is invalid: {0}")]
    Invalid(String),
    /// A file that the URL names cannot be read or parsed.
    #[error("the {parameter} of the PostgreSQL URL cannot be read: {error}")]
    File {
        /// The parameter that names the file.
        parameter: &'static str,
        /// The cause.
        error: io::Error,
    },
}

impl PostgresConfig {
    /// Parses `postgres://USER@HOST[:PORT][,HOST…]/DATABASE[?NAME=VALUE&…]`, and reads the files
    /// that it names. Of several hosts, each connection uses the first that accepts writes.
    ///
    /// | parameter | meaning | default |
    /// |---|---|---|
    /// | `schema` | the schema of this node: up to 63 of `a-z`, `0-9` and `_` | `kad` |
    /// | `password_file` | a file whose first line is the password | the variable `PGPASSWORD` |
    /// | `sslmode` | `verify-full` or `disable`; `require` means `verify-full` | `disable` if all hosts are on this machine and there is no `sslrootcert`, else `verify-full` |
    /// | `sslrootcert` | a PEM file with the trusted certificate authorities | the authorities of the system |
    /// | `connect_timeout` | seconds for the TCP handshake with each host | 2 |
    ///
    /// Other parameters go to [`tokio_postgres::Config`], but keepalives and `target_session_attrs`
    /// are fixed.
    ///
    /// # Errors
    /// If the URL is invalid or contains a password, or if a file cannot be read.
    pub fn from_url(url: &str) -> Result<Self, ConfigError> {
        let (mut client, options) = parse(url)?;

        let schema = options.schema.unwrap_or_else(|| "kad".to_owned());
        let is_allowed = |byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'_');
        if !(1..=MAX_SCHEMA_BYTES).contains(&schema.len()) || !schema.bytes().all(is_allowed) {
            return Err(invalid(
                "schema must have 1 to 63 lowercase letters, digits or underscores",
            ));
        }

        let uses_tls = match options.sslmode.as_deref() {
            None => options.sslrootcert.is_some() || !is_local(&client),
            Some("verify-full" | "require") => true,
            Some("disable") => false,
            Some(_) => return Err(invalid("sslmode must be verify-full or disable")),
        };
        let (mode, roots) = if uses_tls {
            (
                SslMode::Require,
                roots(options.sslrootcert).map_err(unreadable("sslrootcert"))?,
            )
        } else {
            (SslMode::Disable, RootCertStore::empty())
        };

        if let Some(path) = options.password_file {
            let text = fs::read_to_string(path).map_err(unreadable("password_file"))?;
            client.password(text.lines().next().unwrap_or_default());
        } else if let Some(password) = env::var_os("PGPASSWORD") {
            client.password(password.as_encoded_bytes());
        }

        if client.get_connect_timeout().is_none() {
            client.connect_timeout(CONNECT_TIMEOUT);
        }
        client
            .ssl_mode(mode)
            .target_session_attrs(TargetSessionAttrs::ReadWrite)
            .keepalives(true)
            .keepalives_idle(KEEPALIVE_INTERVAL)
            .keepalives_interval(KEEPALIVE_INTERVAL)
            .keepalives_retries(2);

        Ok(Self {
            client,
            tls: connector(roots),
            schema,
        })
    }

    /// Replaces the password from the file or the environment.
    #[must_use]
    pub fn password(mut self, password: impl AsRef<[u8]>) -> Self {
        self.client.password(password);
        self
    }
}

impl fmt::Debug for PostgresConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PostgresConfig")
            .field("hosts", &self.client.get_hosts())
            .field("schema", &self.schema)
            .finish_non_exhaustive()
    }
}

/// The parameters of a URL that the client does not handle.
#[derive(Default)]
struct Options {
    schema: Option<String>,
    password_file: Option<String>,
    sslmode: Option<String>,
    sslrootcert: Option<String>,
}

fn parse(url: &str) -> Result<(Config, Options), ConfigError> {
    let Some(("postgres" | "postgresql", rest)) = url.split_once("://") else {
        return Err(invalid("it must begin with postgres://"));
    };
    // This check comes first, because a password with a `?` would be reported as an unknown
    // parameter.
    if rest
        .rsplit_once('@')
        .is_some_and(|(user, _)| user.contains(':'))
    {
        return Err(ConfigError::PasswordInUrl);
    }
    let (base, query) = url.split_once('?').unwrap_or((url, ""));
    let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
    let mut options = Options::default();
    let mut remaining = Vec::new();
    for parameter in query.split('&') {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        match decode(name).as_str() {
            "password" => return Err(ConfigError::PasswordInUrl),
            "schema" => options.schema = Some(decode(value)),
            "password_file" => options.password_file = Some(decode(value)),
            "sslmode" => options.sslmode = Some(decode(value)),
            "sslrootcert" => options.sslrootcert = Some(decode(value)),
            _ => remaining.push(parameter),
        }
    }
    match format!("{base}?{}", remaining.join("&")).parse::<Config>() {
        Ok(client) => Ok((client, options)),
        Err(error) => Err(invalid(error.source().unwrap_or(&error))),
    }
}

fn is_local(client: &Config) -> bool {
    let is_local = |host: &Host| match host {
        Host::Tcp(name) => {
            name == "localhost" || name.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
        }
        #[cfg(unix)]
        Host::Unix(_) => true,
    };
    client.get_hosts().iter().all(is_local)
        && client.get_hostaddrs().iter().all(IpAddr::is_loopback)
}

/// The certificate authorities in a file, or else those of the system.
fn roots(path: Option<String>) -> io::Result<RootCertStore> {
    let certificates = match path {
        Some(path) => CertificateDer::pem_slice_iter(&fs::read(path)?)
            .collect::<Result<_, _>>()
            .map_err(io::Error::other)?,
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates);
    Ok(roots)
}

#[allow(
    deprecated,
    reason = "since rustls 0.23.48, for lack of post-quantum algorithms"
)]
fn connector(roots: RootCertStore) -> MakeRustlsConnect {
    let builder =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("ring supports the default versions");
    MakeRustlsConnect::new(builder.with_root_certificates(roots).with_no_client_auth())
}

fn invalid(reason: impl fmt::Display) -> ConfigError {
    ConfigError::Invalid(reason.to_string())
}

fn unreadable(parameter: &'static str) -> impl Fn(io::Error) -> ConfigError {
    move |error| ConfigError::File { parameter, error }
}
