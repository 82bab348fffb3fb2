//! Formats numbers with three significant digits and a suitable unit.

/// Number of significant digits.
const DIGITS: i32 = 3;

/// Formats a number with three significant digits and thousands separators.
pub fn amount(value: f64) -> String {
    if !value.is_finite() {
        return "–".into();
    }
    if value == 0.0 {
        return "0".into();
    }
    // Round first, because 9.999 becomes 10.0 and gains a digit before the point.
    let value: f64 = format!("{value:.*e}", DIGITS as usize - 1).parse().unwrap_or(value);
    let after_point = DIGITS - 1 - value.abs().log10().floor() as i32;
    if after_point > 0 {
        return format!("{value:.*}", after_point as usize);
    }
    let digits = format!("{value:.0}");
    let (sign, digits) = digits.strip_prefix('-').map_or(("", digits.as_str()), |digits| ("-", digits));
    let groups: Vec<&str> =
        digits.as_bytes().rchunks(3).rev().map(|group| std::str::from_utf8(group).unwrap_or_default()).collect();
    format!("{sign}{}", groups.join(","))
}

/// Formats a round number compactly, for an axis tick.
pub fn short(value: f64) -> String {
    let (size, unit) = match value.abs() * 1.0005 {
        1e9.. => (1e9, "G"),
        1e6.. => (1e6, "M"),
        1e4.. => (1e3, "k"),
        _ => (1.0, ""),
    };
    // Round away the floating-point error in tick values.
    let digits = format!("{:.6}", value / size);
    format!("{}{unit}", digits.trim_end_matches('0').trim_end_matches('.'))
}

fn scaled(value: f64, units: &[(f64, &str)]) -> String {
    let best = units.iter().find(|(size, _)| value.abs() >= *size * 0.9995);
    let (size, unit) = best.or(units.last()).copied().unwrap_or((1.0, ""));
    format!("{} {unit}", amount(value / size))
}

/// Formats bytes per second in decimal units.
pub fn rate(bytes_per_s: f64) -> String {
    scaled(bytes_per_s, &[(1e9, "GB/s"), (1e6, "MB/s"), (1e3, "kB/s")])
}

/// Formats bytes in binary units.
pub fn bytes(count: f64) -> String {
    let kib = 1024.0;
    scaled(count, &[(kib * kib * kib, "GiB"), (kib * kib, "MiB"), (kib, "KiB"), (1.0, "bytes")])
}

/// Formats a duration given in seconds.
pub fn time(seconds: f64) -> String {
    scaled(seconds, &[(1.0, "s"), (1e-3, "ms"), (1e-6, "µs"), (1e-9, "ns")])
}

/// Formats a ratio.
pub fn ratio(value: f64) -> String {
    if value.is_finite() { format!("{}×", amount(value)) } else { "–".into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_have_three_significant_digits_and_a_scaled_unit() {
        for (value, expected) in [
            (0.0, "0"),
            (0.012_345, "0.0123"),
            (1.0, "1.00"),
            (12.34, "12.3"),
            (99.96, "100"),
            (123.4, "123"),
            (1234.0, "1,230"),
            (-9_876_543.0, "-9,880,000"),
            (f64::NAN, "–"),
        ] {
            assert_eq!(amount(value), expected);
        }
        assert_eq!(rate(2.345e9), "2.35 GB/s");
        assert_eq!(rate(999.9e6), "1.00 GB/s");
        assert_eq!(rate(12.0), "0.0120 kB/s");
        assert_eq!(bytes(1536.0), "1.50 KiB");
        assert_eq!(time(0.000_25), "250 µs");
        assert_eq!(time(61.0), "61.0 s");
        for (value, expected) in [(0.0, "0"), (0.2, "0.2"), (1000.0, "1000"), (20_000.0, "20k"), (1e7 - 1e-3, "10M")] {
            assert_eq!(short(value), expected);
        }
        assert_eq!(ratio(2.0), "2.00×");
        assert_eq!(ratio(f64::INFINITY), "–");
    }
}
