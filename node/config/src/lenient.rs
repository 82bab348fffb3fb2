//! Deserialisers that accept the other TOML type that people write for a key.

use serde::{Deserialize, Deserializer};

#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a string, a number, true or false")]
enum Scalar {
    Switch(bool),
    Number(u64),
    Text(String),
}

/// A number as its digits, and a boolean as `on` or `off`.
pub(super) fn text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    Ok(Some(match Scalar::deserialize(deserializer)? {
        Scalar::Switch(is_on) => if is_on { "on" } else { "off" }.into(),
        Scalar::Number(number) => number.to_string(),
        Scalar::Text(text) => text,
    }))
}

/// A number of seconds, or a time such as `"60s"`.
pub(super) fn seconds<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u32>, D::Error> {
    let time =
        forebay_vfs::units::duration(&text(deserializer)?.unwrap_or_default()).map_err(serde::de::Error::custom)?;
    let whole = u32::try_from(time.as_secs()).ok().filter(|_| time.subsec_nanos() == 0);
    whole.map(Some).ok_or_else(|| serde::de::Error::custom("expected a whole number of seconds"))
}

/// A list of strings, or one string.
pub(super) fn list<'de, D: Deserializer<'de>, T: From<String>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "expected a list of strings, such as [\"ro\", \"10.0.0.0/8\"]")]
    enum List {
        One(String),
        Many(Vec<String>),
    }
    Ok(match List::deserialize(deserializer)? {
        List::One(text) => vec![text.into()],
        List::Many(all) => all.into_iter().map(T::from).collect(),
    })
}
