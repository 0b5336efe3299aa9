//! Ed25519 keys in the formats of other programs.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kad_core::Keypair;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::pki_types::pem::PemObject as _;
use zeroize::Zeroizing;

/// What follows the version of an Ed25519 key in PKCS #8 (RFC 8410, section 7), up to its secret.
const PKCS8_ED25519: [u8; 11] = [
    0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// What precedes the public key at the end of version 2.
const PKCS8_PUBLIC_KEY: [u8; 3] = [0x81, 0x21, 0x00];

const UNKNOWN_FORMAT: &str = "it has no unencrypted private key in PKCS #8 (PEM or DER), nor in libp2p's \
    format; save UTF-16 as UTF-8, and convert other formats with 'openssl pkey'";
const OTHER_PUBLIC_KEY: &str = "its public key does not belong to its secret";
const OTHER_ALGORITHM: &str = "its key is not an Ed25519 key";

/// Returns the key, or what the bytes lack.
pub(super) fn decode(bytes: &[u8]) -> Result<Keypair, &'static str> {
    let Ok(text) = str::from_utf8(bytes) else {
        return decode_binary(bytes);
    };
    let text = text.trim_start_matches('\u{feff}').trim();

    let mut keys = PrivatePkcs8KeyDer::pem_slice_iter(text.as_bytes()).map_while(Result::ok);
    match (keys.next(), keys.next()) {
        (Some(der), None) => return decode_binary(der.secret_pkcs8_der()),
        (Some(_), Some(_)) => return Err("it has several private keys"),
        (None, _) => {}
    }
    if text.contains("BEGIN ENCRYPTED PRIVATE KEY") {
        return Err("its key is encrypted; decrypt it with 'openssl pkey'");
    }
    let digits = Zeroizing::new(text.split_ascii_whitespace().collect::<String>());
    let bytes = STANDARD
        .decode(digits.as_bytes())
        .map_err(|_| UNKNOWN_FORMAT)?;
    decode_binary(&Zeroizing::new(bytes))
}

fn decode_binary(bytes: &[u8]) -> Result<Keypair, &'static str> {
    match bytes {
        // A sequence, and the version 1 or 2. Only the sequences of other algorithms need a longer length.
        [0x30, _, 0x02, 0x01, 0 | 1, rest @ ..] | [0x30, 0x81, _, 0x02, 0x01, 0 | 1, rest @ ..] => {
            let rest = rest.strip_prefix(&PKCS8_ED25519).ok_or(OTHER_ALGORITHM)?;
            let (secret, rest) = rest.split_first_chunk().ok_or("its key is incomplete")?;
            let keypair = Keypair::from_secret(secret);
            if let Some((rest, public)) = rest.split_last_chunk()
                && rest.ends_with(&PKCS8_PUBLIC_KEY)
                && public != keypair.public().as_bytes()
            {
                return Err(OTHER_PUBLIC_KEY);
            }
            Ok(keypair)
        }
        // The type Ed25519, and the secret with its public key. Old releases of Go repeat the public key.
        [0x08, 1, 0x12, 64 | 96, rest @ ..] => {
            let (secret, public) = rest.split_first_chunk().ok_or("its key is incomplete")?;
            let keypair = Keypair::from_secret(secret);
            if !public.starts_with(keypair.public().as_bytes()) {
                return Err(OTHER_PUBLIC_KEY);
            }
            Ok(keypair)
        }
        [0x30, 0x82, _, _, 0x02, 0x01, 0 | 1, ..] | [0x08, 0 | 2 | 3, 0x12, ..] => {
            Err(OTHER_ALGORITHM)
        }
        _ => Err(UNKNOWN_FORMAT),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The two keys of RFC 8410, section 10.3, and their public key.
    const PEM: &str = "-----BEGIN PRIVATE KEY-----
MC4CAQAwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC
-----END PRIVATE KEY-----
";
    const PEM_WITH_PUBLIC_KEY: &str = "-----BEGIN PRIVATE KEY-----
MHICAQEwBQYDK2VwBCIEINTuctv5E1hK1bbY8fdp+K06/nwoy/HU++CXqI9EdVhC
oB8wHQYKKoZIhvcNAQkJFDEPDA1DdXJkbGUgQ2hhaXJzgSEAGb9ECWmEzf6FQbrB
Z9w7lshQhqowtrbLDFw4rXAxZuE=
-----END PRIVATE KEY-----
";
    const PUBLIC: &str = "19bf44096984cdfe8541bac167dc3b96c85086aa30b6b6cb0c5c38ad703166e1";

    fn in_libp2p_format() -> Vec<u8> {
        let keypair = decode(PEM.as_bytes()).unwrap();
        [
            &[0x08, 1, 0x12, 64],
            &keypair.secret()[..],
            keypair.public().as_bytes(),
        ]
        .concat()
    }

    #[test]
    fn each_format_gives_the_same_key_also_as_editors_save_it() {
        let der = STANDARD.decode(PEM.lines().nth(1).unwrap()).unwrap();
        let base64 = STANDARD.encode(in_libp2p_format());
        for file in [
            PEM.into(),
            PEM_WITH_PUBLIC_KEY.into(),
            format!("\u{feff}{}", PEM.replace('\n', "\r\n")).into(),
            format!("a comment\n{}", PEM.trim_end()).into(),
            der,
            in_libp2p_format(),
            format!("{}\r\n{}\r\n", &base64[..76], &base64[76..]).into(),
        ] {
            assert_eq!(decode(&file).unwrap().public().to_string(), PUBLIC);
        }
    }

    #[test]
    fn a_refusal_names_its_cause() {
        let mut damaged = in_libp2p_format();
        damaged[10] ^= 1;
        for (file, cause) in [
            (PEM.replace("K2Vw", "K2Vu").into(), "not an Ed25519 key"),
            (
                PEM.replace("PRIVATE", "ENCRYPTED PRIVATE").into(),
                "is encrypted",
            ),
            (
                PEM.replace("PRIVATE", "PUBLIC").into(),
                "no unencrypted private key",
            ),
            (
                [&[0x08, 2, 0x12, 32][..], &[200; 32]].concat(),
                "not an Ed25519 key",
            ),
            (damaged, "does not belong"),
            (
                PEM_WITH_PUBLIC_KEY.replace("Z9w7", "Z9w8").into(),
                "does not belong",
            ),
            (PEM.repeat(2).into(), "several"),
            (
                PEM.encode_utf16().flat_map(u16::to_le_bytes).collect(),
                "UTF-16",
            ),
            (Vec::new(), "no unencrypted private key"),
        ] {
            let reason = decode(&file).unwrap_err();
            assert!(reason.contains(cause), "{reason}");
        }
    }

    proptest! {
        #[test]
        fn a_damaged_key_in_libp2p_format_never_gives_another_key(at in 0..68_usize, change in 1..=255_u8, length in 0..=68_usize) {
            let mut file = in_libp2p_format();
            file[at] ^= change;
            prop_assert!(decode(&file[..length]).ok().is_none_or(|key| key.public().to_string() == PUBLIC));
        }
    }
}
