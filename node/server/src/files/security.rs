//! RPC security flavours, and which of them an export accepts (`sec=` in exports(5)).

use std::str::FromStr;

use forebay_proto::rpc::{Credential, GssService};

/// A security flavour, ordered from weakest to strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Flavor {
    /// AUTH_SYS or AUTH_NONE: no authentication.
    Sys,
    /// Kerberos authentication.
    Krb5,
    /// Kerberos with integrity protection.
    Krb5i,
    /// Kerberos with integrity protection and encryption.
    Krb5p,
}

impl Flavor {
    pub const ALL: [Self; 4] = [Self::Sys, Self::Krb5, Self::Krb5i, Self::Krb5p];

    pub fn name(self) -> &'static str {
        match self {
            Self::Sys => "sys",
            Self::Krb5 => "krb5",
            Self::Krb5i => "krb5i",
            Self::Krb5p => "krb5p",
        }
    }

    /// The RPCSEC_GSS service, or `None` if the flavour is not Kerberos.
    pub fn service(self) -> Option<GssService> {
        match self {
            Self::Sys => None,
            Self::Krb5 => Some(GssService::None),
            Self::Krb5i => Some(GssService::Integrity),
            Self::Krb5p => Some(GssService::Privacy),
        }
    }

    fn of(credential: &Credential) -> Self {
        match credential {
            Credential::Vouched(vouched) => match vouched.service {
                GssService::None => Self::Krb5,
                GssService::Integrity => Self::Krb5i,
                GssService::Privacy => Self::Krb5p,
            },
            Credential::None | Credential::Sys(_) | Credential::Other(..) => Self::Sys,
        }
    }
}

/// The flavours that an export accepts, in order of preference.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Security(Vec<Flavor>);

impl Default for Security {
    fn default() -> Self {
        Self(vec![Flavor::Sys])
    }
}

impl Security {
    /// All flavours, as accepted by the pseudo file system.
    pub fn any() -> Self {
        Self(Flavor::ALL.to_vec())
    }

    pub fn flavors(&self) -> &[Flavor] {
        &self.0
    }

    pub fn accepts(&self, credential: &Credential) -> bool {
        self.0.contains(&Flavor::of(credential))
    }

    /// Whether unauthenticated callers (AUTH_SYS) are accepted.
    pub fn accepts_sys(&self) -> bool {
        self.0.contains(&Flavor::Sys)
    }
}

impl FromStr for Security {
    type Err = String;

    /// Parses a list such as `krb5p:krb5i`.
    fn from_str(text: &str) -> Result<Self, String> {
        let mut flavors = Vec::new();
        for name in text.split(':') {
            let found = Flavor::ALL.into_iter().find(|flavor| flavor.name() == name);
            let flavor = found.ok_or(format!(
                "sec={text}: expected one or more of sys, krb5, krb5i and krb5p, such as krb5p:krb5i"
            ))?;
            if !flavors.contains(&flavor) {
                flavors.push(flavor);
            }
        }
        Ok(Self(flavors))
    }
}

#[cfg(test)]
mod tests {
    use forebay_proto::{rpc::RelayedIdentity, xdr::Opaque};

    use super::*;

    #[test]
    fn export_accepts_exactly_its_listed_flavours() {
        let kerberos =
            |service| Credential::Vouched(RelayedIdentity { service, principal: Opaque::default(), user: None });
        let all = [
            Credential::None,
            kerberos(GssService::None),
            kerberos(GssService::Integrity),
            kerberos(GssService::Privacy),
        ];
        for (text, accepted) in [
            ("sys", [true, false, false, false]),
            ("krb5", [false, true, false, false]),
            ("krb5p:krb5i", [false, false, true, true]),
            ("sys:krb5p:sys", [true, false, false, true]),
        ] {
            let security: Security = text.parse().unwrap();
            assert_eq!(all.each_ref().map(|credential| security.accepts(credential)), accepted, "{text}");
        }
        assert_eq!("krb5p:krb5i".parse::<Security>().unwrap().flavors(), [Flavor::Krb5p, Flavor::Krb5i], "in order");
        for invalid in ["", "krb5p:", "krb6", "krb5p,krb5i", "none"] {
            assert!(invalid.parse::<Security>().unwrap_err().contains("krb5p:krb5i"), "{invalid}");
        }
        assert!(all.iter().all(|credential| Security::any().accepts(credential)));
    }
}
