//! The settings of the gateway for web pages.

use std::net::SocketAddr;

use axum::http::uri::Authority;

use crate::api::DhtGateway;
use crate::cli::admin::token::Token;
use crate::cli::config::Settings;
use crate::cli::daemon;
use crate::cli::data_directory::DataDirectory;
use crate::cli::failure::Failure;
use crate::cli::format::counted;

/// The smallest write budget in bytes. A smaller number probably lacks its unit.
const MIN_WRITE_BUDGET: u64 = 10_000;

/// Checks the settings, and creates the token of a closed network. `None` if no origin is allowed.
pub(super) fn configure(
    settings: &Settings,
    data: Option<&DataDirectory>,
) -> Result<Option<DhtGateway>, Failure> {
    if settings.gateway_dht.is_empty() {
        if settings.gateway_write.is_some() || settings.gateway_proxy.is_some() {
            let failure = Failure::usage("--gateway-write and --gateway-proxy need --gateway-dht");
            return Err(failure.with_hint(
                "add --gateway-dht ORIGIN, or remove the saved settings with \
                 --reset gateway_write,gateway_proxy",
            ));
        }
        if settings.gateway_keep.is_some_and(|limit| limit > 0) {
            return Err(Failure::usage("--gateway-keep needs --gateway-dht").with_hint(
                "add --gateway-dht ORIGIN, or remove the saved setting with --reset gateway_keep",
            ));
        }
        return Ok(None);
    }
    if settings.gateway.is_none() {
        return Err(Failure::usage("--gateway-dht needs --gateway").with_hint(
            "add --gateway 127.0.0.1:8080, or remove the saved setting with --reset gateway_dht",
        ));
    }
    if let Some(invalid) = settings.gateway_dht.iter().find(|text| !is_origin(text)) {
        let failure = Failure::usage(format!("invalid origin for --gateway-dht: {invalid}"));
        return Err(failure.with_hint(
            "give location.origin of the page, such as https://app.example, without a path or a \
             default port; or '*' in quotes",
        ));
    }

    if let Some(1..MIN_WRITE_BUDGET) = settings.gateway_write {
        let failure = Failure::usage("--gateway-write must be at least 10kB, or 0 for no writes");
        return Err(failure.with_hint("give a size with its unit, such as 500MB"));
    }

    let gateway = DhtGateway::new(&settings.gateway_dht)
        .write_budget(settings.gateway_write.unwrap_or(0))
        .keep_limit(settings.gateway_keep.unwrap_or(0))
        .proxy(settings.gateway_proxy);
    if !is_network_closed(settings) {
        return Ok(Some(gateway));
    }

    if settings.gateway_dht.iter().any(|origin| origin == "*") {
        let failure = Failure::usage("a closed network does not allow --gateway-dht '*'");
        return Err(
            failure.with_hint("name each origin, such as --gateway-dht https://app.example")
        );
    }
    let data = data.ok_or_else(|| {
        Failure::usage("the gateway of a closed network needs a data directory for its token")
            .with_hint("give a directory with --data")
    })?;
    Ok(Some(gateway.token(&Token::Gateway.read_or_create(data)?)))
}

/// The line that a starting daemon prints about the gateway at `address`.
pub(super) fn describe(address: SocketAddr, settings: &Settings) -> Option<String> {
    if settings.gateway_dht.is_empty() {
        return None;
    }

    let access = match settings.gateway_write {
        None | Some(0) => "read-only",
        Some(_) => "read and write",
    };
    let origins = settings.gateway_dht.join(", ");
    let mut line = format!("http://{address}, {access}, for {origins}");
    if let Some(limit @ 1..) = settings.gateway_keep {
        line += &format!(", keeps up to {}", counted(limit.into(), "record"));
    }
    if let Some(file) = &settings.membership {
        // Members sign under the key of their authority, not under the name that users see.
        line += &format!(", with network \"{}\"", file.authority());
    }
    if is_network_closed(settings) {
        line += &format!(
            " ('{} admin token --gateway' prints the token)",
            daemon::name()
        );
    }
    Some(line)
}

fn is_network_closed(settings: &Settings) -> bool {
    settings.membership.is_some() || settings.requires_network_secret || daemon::has_peer_rule()
}

/// Whether a text is `*`, or an origin as browsers send it (RFC 6454, section 6.2).
fn is_origin(text: &str) -> bool {
    let Some((scheme, authority)) = text.split_once("://") else {
        return text == "*";
    };
    let Ok(authority) = authority.parse::<Authority>() else {
        return false;
    };

    let has_default_port = matches!(
        (scheme, authority.port_u16()),
        ("http", Some(80)) | ("https", Some(443))
    );
    !scheme.is_empty() && !has_default_port && !text.contains(['*', '@', ','])
}

#[cfg(test)]
mod tests {
    use super::is_origin;

    #[test]
    fn an_origin_that_no_browser_sends_is_invalid() {
        for valid in [
            "*",
            "https://a.example",
            "http://[::1]:8000",
            "chrome-extension://abc",
        ] {
            assert!(is_origin(valid), "{valid}");
        }
        for invalid in [
            "null",
            "a.example",
            "https://a.example/",
            "https://a.example:443",
            "https://*.example",
        ] {
            assert!(!is_origin(invalid), "{invalid}");
        }
    }
}
