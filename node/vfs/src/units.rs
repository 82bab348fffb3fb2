//! Sizes and times as people write them.
//!
//! The export table stores these spellings, and every node must read the same value from them. The parsers of libraries
//! round fractions differently, and accept more than a node of the previous release can read.

use std::time::Duration;

/// Bytes: `4096`, `64KiB`, `512MiB`, `2GiB`, `1.5TiB`; `K`, `M`, `G`, `T` for short.
pub fn size(text: &str) -> Result<u64, String> {
    let invalid = || format!("`{text}`: expected a size, such as 512MiB, 2GiB or 1.5TiB");
    let split = text.find(|c: char| !(c.is_ascii_digit() || c == '.')).unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let shift = match unit.trim().to_ascii_lowercase().trim_end_matches('b') {
        "" => 0,
        "k" | "ki" => 10,
        "m" | "mi" => 20,
        "g" | "gi" => 30,
        "t" | "ti" => 40,
        _ => return Err(invalid()),
    };
    let number: f64 = number.parse().map_err(|_| invalid())?;
    let bytes = number * (1_u64 << shift) as f64;
    if bytes.is_finite() && (0.0..9e18).contains(&bytes) { Ok(bytes as u64) } else { Err(invalid()) }
}

/// A time: `3` and `3s` are seconds; `500ms`, `5m`, `2h`, `7d`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("`{text}`: expected a duration, such as 3, 500ms, 5m, 2h or 7d");
    let split = text.find(|c: char| !(c.is_ascii_digit() || c == '.')).unwrap_or(text.len());
    let (number, unit) = text.split_at(split);
    let seconds = match unit {
        "ms" => 0.001,
        "" | "s" => 1.0,
        "m" => 60.0,
        "h" => 3600.0,
        "d" => 86_400.0,
        _ => return Err(invalid()),
    };
    let number: f64 = number.parse().map_err(|_| invalid())?;
    Duration::try_from_secs_f64(number * seconds).ok().filter(|time| time.as_secs() < 1 << 32).ok_or_else(invalid)
}

/// Bytes with a unit, for people.
pub fn show_size(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_and_durations_are_parsed_with_units() {
        for (text, bytes) in [("0", 0), ("4096", 4096), ("64KiB", 65_536), ("1.5G", 3 << 29), ("2TiB", 1 << 41)] {
            assert_eq!(size(text), Ok(bytes), "{text}");
        }
        for (text, ms) in [("3", 3000), ("3s", 3000), ("250ms", 250), ("1.5m", 90_000), ("1d", 86_400_000)] {
            assert_eq!(duration(text), Ok(Duration::from_millis(ms)), "{text}");
        }
        for text in ["", "x", "-1", "1Q", "1e9", "NaN", "inf", "1.2.3"] {
            assert!(size(text).unwrap_err().contains("512MiB"), "{text}");
            assert!(duration(text).unwrap_err().contains("500ms"), "{text}");
        }
        assert_eq!(show_size(3 << 29), "1.5 GiB");
    }
}
