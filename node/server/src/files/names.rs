//! Validation of the file names that clients send (RFC 8881 §14).

use forebay_proto::nfs4::Status;

/// Longest name of any Linux file system.
pub const NAME_MAX: usize = 255;

/// Validates a name. UTF-8 is not required, because old directory trees have names in legacy encodings.
pub fn validate(name: &[u8]) -> Result<&[u8], Status> {
    match name {
        [] => Err(Status::Inval),
        b"." | b".." => Err(Status::BadName),
        _ if name.contains(&b'/') || name.contains(&0) => Err(Status::BadChar),
        _ if name.len() > NAME_MAX => Err(Status::NameTooLong),
        _ => Ok(name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_are_validated() {
        let long = [b'a'; NAME_MAX + 1];
        for (name, result) in [
            (&b"file"[..], Ok(())),
            ("größe".as_bytes(), Ok(())),
            (b"", Err(Status::Inval)),
            (b".", Err(Status::BadName)),
            (b"..", Err(Status::BadName)),
            (b"...", Ok(())),
            (b"a/b", Err(Status::BadChar)),
            (b"a\0b", Err(Status::BadChar)),
            (&long[1..], Ok(())),
            (&long, Err(Status::NameTooLong)),
            (b"caf\xe9", Ok(())),
        ] {
            assert_eq!(validate(name).map(|_| ()), result, "{name:?}");
        }
    }
}
