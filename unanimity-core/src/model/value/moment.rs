//! Converts a datetime with a UTC offset to a timestamp.

use super::Typed;
use crate::model::time::Timestamp;

impl Typed {
    /// The UTC time of a timezone-aware datetime, or `None` for any other value.
    pub fn moment(&self) -> Option<Timestamp> {
        if self.name() != "datetime" {
            return None;
        }
        let (date, time) = self.value.as_text()?.split_once('T')?;
        let at = time.find(['+', '-'])?;
        let (time, offset) = time.split_at(at);
        let mut parts = date.split('-').map(|part| part.parse::<i64>().ok());
        let days = days_from_civil(parts.next()??, parts.next()??, parts.next()??);
        let offset = if offset.starts_with('-') { -micros(offset)? } else { micros(offset)? };
        Some(Timestamp(days * 86_400_000_000 + micros(time)? - offset))
    }
}

/// Parses `HH:MM`, `HH:MM:SS` or `HH:MM:SS.ffffff`, with an optional sign.
fn micros(text: &str) -> Option<i64> {
    let (whole, fraction) = text.split_once('.').unwrap_or((text, "0"));
    let mut seconds = 0;
    for (part, unit) in whole.trim_start_matches(['+', '-']).split(':').zip([3_600, 60, 1]) {
        seconds += part.parse::<i64>().ok()? * unit;
    }
    Some(seconds * 1_000_000 + fraction.parse::<i64>().ok()?)
}

/// Converts a date to days since 1970-01-01, using a year that starts in March.
fn days_from_civil(year: i64, month: i64, day: i64) -> i64 {
    let year = if month <= 2 { year - 1 } else { year };
    let (era, year_of_era) = (year.div_euclid(400), year.rem_euclid(400));
    let day_of_year = (153 * ((month + 9) % 12) + 2) / 5 + day - 1;
    era * 146_097 + year_of_era * 365 + year_of_era / 4 - year_of_era / 100 + day_of_year - 719_468
}

#[cfg(test)]
mod tests {
    use super::*;

    fn moment(text: &str) -> Option<String> {
        Some(Typed::new("datetime", text).moment()?.to_rfc3339())
    }

    #[test]
    fn an_offset_is_subtracted() {
        for (given, utc) in [
            ("2030-01-01T01:30:00+02:00", "2029-12-31T23:30:00.000000+00:00"),
            ("2000-02-29T23:59:59.000001-00:01", "2000-03-01T00:00:59.000001+00:00"),
            ("1890-01-01T00:53:28+00:53:28", "1890-01-01T00:00:00.000000+00:00"),
        ] {
            assert_eq!(moment(given).as_deref(), Some(utc));
        }
        assert_eq!(moment("2030-01-01T01:30:00"), None);
    }
}
