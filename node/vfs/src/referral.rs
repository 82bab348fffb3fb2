//! Referrals: directories of a source whose contents are on another server (RFC 8881 §11.5.6).

/// Where a referral leads.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Referral {
    /// The path of the referral below the source's root, without a leading slash.
    pub directory: String,
    /// The name or address of the other server.
    pub host: String,
    /// Its port, if the referral names one.
    pub port: Option<u16>,
    /// The absolute path on that server.
    pub path: String,
    /// The other locations that the referral lists.
    pub alternatives: Vec<Referral>,
}

impl Referral {
    /// `server` is a host name, an address, or an address with the port as two more octets (RFC 5665 §5.2.3).
    /// `None` if it is none of these.
    pub fn new(directory: String, server: &str, path: String) -> Option<Self> {
        let with_port = || {
            let mut parts = server.rsplitn(3, '.');
            let (low, high) = (parts.next()?.parse::<u8>().ok()?, parts.next()?.parse::<u8>().ok()?);
            let address = parts.next()?.parse::<std::net::IpAddr>().ok()?;
            Some((address.to_string(), Some(u16::from_be_bytes([high, low]))))
        };
        let (host, port) = with_port().unwrap_or_else(|| (server.trim_matches(['[', ']']).to_owned(), None));
        let is_valid =
            !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.:".contains(&byte));
        is_valid.then_some(Self { directory, host, port, path, alternatives: Vec::new() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_is_a_name_an_address_or_a_universal_address() {
        let parse = |server| Referral::new(String::new(), server, "/".into()).map(|it| (it.host, it.port));
        assert_eq!(parse("filer-2.example"), Some(("filer-2.example".into(), None)));
        assert_eq!(parse("10.0.0.9"), Some(("10.0.0.9".into(), None)));
        assert_eq!(parse("10.0.0.9.8.2"), Some(("10.0.0.9".into(), Some(2050))));
        assert_eq!(parse("fd00::9.8.1"), Some(("fd00::9".into(), Some(2049))));
        assert_eq!((parse(""), parse("host/path,ro")), (None, None));
    }
}
