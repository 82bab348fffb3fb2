//! Validates the keytab and enables Kerberos authentication.

use std::{fs, path::Path, sync::Arc};

use anyhow::{Context as _, Result, anyhow, bail};
use forebay_server::kerberos::Kerberos;

/// Kerberos for clients. `peers` is set in a cluster, whose nodes share their contexts.
///
/// # Errors
/// The keytab is unusable, or the GSS library is missing. The message gives the remedy.
pub fn for_clients(
    keytab: &Path,
    epoch: u32,
    peers: Option<&forebay_cluster::control::ThisNode>,
) -> Result<Arc<Kerberos>> {
    let (file, names) = (keytab.display(), read_keytab(keytab)?);
    let kerberos =
        Kerberos::new(keytab, epoch, peers).map_err(|error| anyhow!("cannot use the keytab {file}: {error}"))?;
    tracing::info!(keys = names.join(", "), "Kerberos authentication enabled");
    Ok(kerberos)
}

/// The principals in a keytab that has a key for NFS.
pub(crate) fn read_keytab(keytab: &Path) -> Result<Vec<String>> {
    let file = keytab.display();
    let bytes = fs::read(keytab).with_context(|| format!("cannot read the keytab {file}"))?;
    let Some(names) = principals(&bytes) else {
        bail!("{file} is not a keytab; create one with ktutil or kadmin's ktadd")
    };
    if !names.iter().any(|name| name.starts_with("nfs/")) {
        let contents =
            if names.is_empty() { "is empty".into() } else { format!("has keys only for {}", names.join(", ")) };
        let remedy = "it needs a key for nfs/NAME, where NAME is the host name that clients mount: kadmin -q 'ktadd \
            -k FILE nfs/NAME'";
        bail!("the keytab {file} {contents}; {remedy}");
    }
    Ok(names)
}

/// The distinct principals in a keytab; `None` if it is malformed. See "Keytab file format" in MIT's documentation.
fn principals(bytes: &[u8]) -> Option<Vec<String>> {
    let mut rest = bytes.strip_prefix(&[5, 2])?;
    let mut names = Vec::new();
    while let Some((length, after)) = rest.split_first_chunk::<4>() {
        let length = i32::from_be_bytes(*length);
        // A zero length ends the file. A negative length marks the hole of a removed entry.
        if length == 0 {
            break;
        }
        let (entry, next) = after.split_at_checked(usize::try_from(length.unsigned_abs()).ok()?)?;
        rest = next;
        if length > 0 {
            let name = principal(entry)?;
            if !names.contains(&name) {
                names.push(name);
            }
        }
    }
    Some(names)
}

fn principal(mut entry: &[u8]) -> Option<String> {
    let number = |entry: &mut &[u8]| {
        let (number, rest) = entry.split_first_chunk::<2>()?;
        *entry = rest;
        Some(usize::from(u16::from_be_bytes(*number)))
    };
    let count = number(&mut entry)?;
    let mut parts = Vec::new();
    for _ in 0..=count {
        let length = number(&mut entry)?;
        let (part, rest) = entry.split_at_checked(length)?;
        entry = rest;
        parts.push(String::from_utf8_lossy(part).into_owned());
    }
    let (realm, name) = parts.split_first()?;
    Some(format!("{}@{realm}", name.join("/")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(parts: &[&str]) -> Vec<u8> {
        let mut entry = (parts.len() as u16 - 1).to_be_bytes().to_vec();
        for part in parts {
            entry.extend((part.len() as u16).to_be_bytes());
            entry.extend(part.as_bytes());
        }
        entry.extend([0, 0, 0, 1, 1, 2, 3, 4, 2, 0, 18, 0, 1, 7]);
        [&(entry.len() as i32).to_be_bytes()[..], &entry].concat()
    }

    #[test]
    fn keytab_principals_are_listed() {
        let nfs = entry(&["FARM.EXAMPLE", "nfs", "cache.example"]);
        let hole = [&(-5_i32).to_be_bytes()[..], b"\0gone"].concat();
        let keytab = [&[5, 2][..], &nfs, &hole, &nfs, &entry(&["FARM.EXAMPLE", "ann"]), &[0; 4], b"rest"].concat();
        let names = ["nfs/cache.example@FARM.EXAMPLE".to_owned(), "ann@FARM.EXAMPLE".to_owned()];
        assert_eq!(principals(&keytab).as_deref(), Some(&names[..]));
        assert_eq!(principals(&[5, 2]), Some(vec![]));
        assert_eq!((principals(b"[libdefaults]"), principals(b"")), (None, None));
        // Truncated or corrupt input must not cause a panic.
        for cut in 0..keytab.len() {
            let mut changed = keytab.clone();
            changed[cut] ^= 0xff;
            drop((principals(&keytab[..cut]), principals(&changed)));
        }
    }
}
