//! Units of measurement, with parsing and formatting.

use self::Unit::*;

/// The unit in which a number is parsed and displayed. Values are stored in seconds, bytes, US dollars per
/// month, or their quotients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unit {
    /// A whole number.
    Count,
    /// A dimensionless multiplier.
    Factor,
    Share,
    Time,
    Bytes,
    BytesPerSecond,
    BytesPerDay,
    BitsPerSecond,
    PerSecond,
    PerDay,
    PerYear,
    PerMonth,
    PerByte,
    PerRequest,
}

type Scale = [(&'static str, f64)];

const DAY: f64 = 86_400.0;
const YEAR: f64 = 365.0 * DAY;

const TIME: &Scale = &[
    ("µs", 1e-6),
    ("us", 1e-6),
    ("ms", 1e-3),
    ("s", 1.0),
    ("min", 60.0),
    ("h", 3_600.0),
    ("d", DAY),
    ("day", DAY),
    ("days", DAY),
    ("year", YEAR),
    ("years", YEAR),
];
const BYTES: &Scale = &[
    ("B", 1.0),
    ("kB", 1e3),
    ("MB", 1e6),
    ("GB", 1e9),
    ("TB", 1e12),
    ("PB", 1e15),
    ("KiB", 1_024.0),
    ("MiB", 1_048_576.0),
    ("GiB", 1_073_741_824.0),
    ("TiB", 1_099_511_627_776.0),
];
const SPEED: &Scale = &[
    ("b/s", 0.125),
    ("kb/s", 125.0),
    ("Mb/s", 125e3),
    ("Gb/s", 125e6),
    ("Tb/s", 125e9),
    ("B/s", 1.0),
    ("kB/s", 1e3),
    ("MB/s", 1e6),
    ("GB/s", 1e9),
    ("GB/day", 1e9 / DAY),
    ("TB/day", 1e12 / DAY),
];
const RATE: &Scale =
    &[("/s", 1.0), ("/min", 1.0 / 60.0), ("/h", 1.0 / 3_600.0), ("/day", 1.0 / DAY), ("/year", 1.0 / YEAR)];
const MONEY: &Scale = &[("USD/month", 1.0), ("USD/year", 1.0 / 12.0)];
const TARIFF: &Scale = &[("USD/GB", 1e-9), ("USD/TB", 1e-12)];
const REQUEST_TARIFF: &Scale = &[("USD/thousand", 1e-3), ("USD/million", 1e-6)];

impl Unit {
    /// Returns the accepted suffixes and their scale factors.
    const fn suffixes(self) -> &'static Scale {
        match self {
            Count | Factor => &[("", 1.0)],
            Share => &[("%", 0.01)],
            Time => TIME,
            Bytes => BYTES,
            BytesPerSecond | BytesPerDay | BitsPerSecond => SPEED,
            PerSecond | PerDay | PerYear => RATE,
            PerMonth => MONEY,
            PerByte => TARIFF,
            PerRequest => REQUEST_TARIFF,
        }
    }

    /// Describes the valid values, for error messages.
    pub(crate) const fn expected(self) -> &'static str {
        match self {
            Count => "a whole number above 0, such as 3",
            Factor => "a number above 0, such as 1.25",
            Share => "a share of up to 100 %, such as \"95 %\"",
            Time => "a time with its unit, such as \"100 days\" or \"33 ms\"",
            Bytes => "a size with its unit, such as \"5 kB\"",
            BytesPerSecond | BytesPerDay | BitsPerSecond => {
                "a speed with its unit, such as \"10 Gb/s\" or \"150 MB/s\""
            }
            PerSecond | PerDay => "a rate with its unit, such as \"10000 /day\" or \"100 /s\"",
            PerYear => "how often it happens, such as \"0.04 /year\"",
            PerMonth => "a price such as \"300 USD/month\"",
            PerByte => "a price such as \"0.02 USD/GB\"",
            PerRequest => "a price such as \"0.4 USD/million\"",
        }
    }

    /// Parses a number with its unit. Returns `None` if the unit is wrong or the number is out of range.
    pub(crate) fn parse(self, text: &str) -> Option<f64> {
        let text = text.trim();
        let is_of_number = |letter: char| letter.is_ascii_digit() || "+-.,_".contains(letter);
        let end = text.find(|letter| !is_of_number(letter)).unwrap_or(text.len());
        let (number, name) = text.split_at(end);
        let number: f64 = number.replace([',', '_'], "").parse().ok()?;
        let (_, scale) = self.suffixes().iter().find(|(known, _)| *known == name.trim())?;
        self.validate(number * scale)
    }

    /// Returns `number` if it is in the valid range of this unit.
    pub(crate) fn validate(self, number: f64) -> Option<f64> {
        // The limit keeps products of a few values finite.
        const MAX: f64 = 1e18;
        let is_possible = match self {
            Count => number >= 1.0 && number.fract() == 0.0,
            Share => (0.0..=1.0).contains(&number),
            // Zero means that an event never happens or costs nothing.
            PerYear | PerMonth | PerByte | PerRequest => number >= 0.0,
            _ => number > 0.0,
        };
        (is_possible && number <= MAX).then_some(number)
    }

    /// Formats `value` with about three significant digits and a suitable scale.
    pub(crate) fn show(self, value: f64) -> String {
        const DECIMAL: [(&str, f64); 6] =
            [("P", 1e15), ("T", 1e12), ("G", 1e9), ("M", 1e6), ("k", 1e3), ("", 1.0)];
        let decimal = |value: f64, unit: &str| {
            let (prefix, scale) =
                DECIMAL.into_iter().find(|(_, scale)| value.abs() >= *scale).unwrap_or(("", 1.0));
            format!("{} {prefix}{unit}", format_number(value / scale))
        };
        match self {
            Count | Factor => format_number(value),
            Share => format!("{} %", format_number(value * 100.0)),
            Time => show_time(value),
            Bytes => decimal(value, "B"),
            BytesPerSecond => decimal(value, "B/s"),
            BytesPerDay => decimal(value * DAY, "B/day"),
            BitsPerSecond => decimal(value * 8.0, "b/s"),
            PerSecond => format!("{} /s", format_number(value)),
            PerDay => format!("{} /day", format_number(value * DAY)),
            PerYear => format!("{} /year", format_number(value * YEAR)),
            PerMonth => format!("{} USD/month", format_number(value)),
            PerByte => format!("{} USD/GB", format_number(value * 1e9)),
            PerRequest => format!("{} USD/million", format_number(value * 1e6)),
        }
    }
}

fn show_time(seconds: f64) -> String {
    // Switch to days, hours or minutes at two of them: 24 h, but 2 days.
    const STEPS: [(f64, f64, &str); 5] = [
        (2.0 * DAY, DAY, "days"),
        (7_200.0, 3_600.0, "h"),
        (120.0, 60.0, "min"),
        (1.0, 1.0, "s"),
        (1e-3, 1e-3, "ms"),
    ];
    let step = STEPS.into_iter().find(|(min, _, _)| seconds >= *min);
    let (_, scale, unit) = step.unwrap_or((0.0, 1e-6, "µs"));
    format!("{} {unit}", format_number(seconds / scale))
}

/// Formats `value` with at least three significant digits, thousands separators and no trailing zeros.
pub(crate) fn format_number(value: f64) -> String {
    const STEPS: [f64; 7] = [100.0, 10.0, 1.0, 0.1, 0.01, 0.001, 0.000_1];
    let decimals =
        if value == 0.0 { 0 } else { STEPS.iter().take_while(|step| value.abs() < **step).count() };
    let text = format!("{value:.decimals$}");
    let (whole, part) = text.split_once('.').unwrap_or((&text, ""));
    let (sign, whole) = whole.strip_prefix('-').map_or(("", whole), |whole| ("-", whole));
    let mut shown = sign.to_owned();
    for (at, digit) in whole.chars().enumerate() {
        if at > 0 && (whole.len() - at).is_multiple_of(3) {
            shown.push(',');
        }
        shown.push(digit);
    }
    match part.trim_end_matches('0') {
        "" => shown,
        part => format!("{shown}.{part}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_and_show_round_trip() {
        for (unit, text) in [
            (Count, "5,000"),
            (Factor, "1.25"),
            (Share, "95 %"),
            (Share, "0.01 %"),
            (Time, "100 days"),
            (Time, "24 h"),
            (Time, "10 min"),
            (Time, "225 µs"),
            (Bytes, "5 kB"),
            (BitsPerSecond, "10 Gb/s"),
            (BytesPerSecond, "150 MB/s"),
            (BytesPerDay, "250 GB/day"),
            (PerDay, "50,000,000 /day"),
            (PerYear, "0.04 /year"),
            (PerMonth, "300 USD/month"),
            (PerByte, "0.02 USD/GB"),
            (PerRequest, "0.4 USD/million"),
        ] {
            assert_eq!(unit.parse(text).map(|value| unit.show(value)).as_deref(), Some(text), "{unit:?}");
        }
        for (short, long) in [("365d", "365 days"), ("365days", "365 days"), ("1year", "365 days")] {
            assert_eq!(Time.parse(short).map(|value| Time.show(value)).as_deref(), Some(long));
        }
    }

    #[test]
    fn parse_rejects_invalid_values() {
        for (unit, text) in [
            (Time, "5 kB"),
            (Time, "5"),
            (Time, "soon"),
            (Time, "-5 days"),
            (Time, "0 s"),
            (Bytes, "5 kb"),
            (Share, "101 %"),
            (Count, "2.5"),
            (Count, "0"),
            (Factor, "1e400"),
            (Factor, "1000000000000000000000"),
            (PerYear, "-1 /year"),
            (PerSecond, "1 /fortnight"),
        ] {
            assert_eq!(unit.parse(text), None, "{unit:?} {text}");
        }
        assert_eq!(Factor.validate(f64::NAN), None);
        assert_eq!(PerYear.parse("0 /year"), Some(0.0));
    }

    #[test]
    fn numbers_are_shown_to_three_digits() {
        for (value, shown) in [
            (1_176.0, "1,176"),
            (28.935, "28.9"),
            (1.7361, "1.74"),
            (0.0, "0"),
            (99.99, "100"),
            (-1_234.5, "-1,234"),
        ] {
            assert_eq!(format_number(value), shown);
        }
    }
}
