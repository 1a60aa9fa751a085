//! Long lists of floats, such as embeddings, packed into little-endian bytes.
//!
//! The tag is `floats:f4` or `floats:f8`. A list that was rounded, for a store that keeps only four
//! bytes, has the tag `floats:f4:<digest>`. Invariant: a packed list has the digest of the original
//! list, so that a request matches its repeats and its tombstone in either form.

use super::{Typed, Value};

const NAME: &str = "floats";
/// A shorter list stays readable as JSON.
const COUNT_MIN: usize = 64;

/// The contents of a packed list.
#[derive(Clone, Copy, Debug)]
pub struct Floats<'a> {
    bytes: &'a [u8],
    width: usize,
    /// The digest of the original list, if it was rounded.
    pub(super) original: Option<&'a str>,
}

impl Floats<'_> {
    /// The numbers.
    pub fn numbers(self) -> impl ExactSizeIterator<Item = f64> {
        self.bytes.chunks_exact(self.width).map(|bytes| match bytes.try_into() {
            Ok(single) => f64::from(f32::from_le_bytes(single)),
            Err(_) => f64::from_le_bytes(bytes.try_into().unwrap_or_default()),
        })
    }
}

impl Typed {
    /// The contents, if this is a packed list.
    pub fn floats(&self) -> Option<Floats<'_>> {
        let Value::Bytes(bytes) = &self.value else { return None };
        let mut parts = self.tag.split(':');
        let width = match (parts.next()?, parts.next()?) {
            (NAME, "f4") => 4,
            (NAME, "f8") => 8,
            _ => return None,
        };
        Some(Floats { bytes, width, original: parts.next() })
    }
}

impl Value {
    /// The contents, if this is a packed list.
    pub fn floats(&self) -> Option<Floats<'_>> {
        match self {
            Self::Typed(typed) => typed.floats(),
            _ => None,
        }
    }

    /// Packs numbers without loss, in four bytes each if possible.
    pub fn from_floats(numbers: &[f64]) -> Self {
        if numbers.iter().copied().all(is_single) {
            return Typed::new("floats:f4", singles(numbers)).into();
        }
        let bytes: Vec<_> = numbers.iter().map(|number| number.to_le_bytes()).collect();
        Typed::new("floats:f8", Self::Bytes(bytes.into_flattened())).into()
    }

    /// Packs each long list of floats in this value. With `may_round`, finite numbers take four
    /// bytes even if that loses digits.
    pub fn pack_floats(&mut self, may_round: bool) {
        if let Some(numbers) = self.long_floats() {
            let rounds = may_round
                && !numbers.iter().copied().all(is_single)
                && numbers.iter().all(|number| single(*number).is_finite());
            *self = if rounds {
                Typed::new(&format!("floats:f4:{}", self.digest()), singles(&numbers)).into()
            } else {
                Self::from_floats(&numbers)
            };
            return;
        }
        match self {
            Self::List(values) => values.iter_mut().for_each(|it| it.pack_floats(may_round)),
            Self::Map(entries) => entries.iter_mut().for_each(|it| it.1.pack_floats(may_round)),
            // Its digest covers all of its parts, so they must stay exact.
            Self::Typed(typed) if typed.value.long_floats().is_some() => {
                typed.value.pack_floats(false);
            }
            _ => {}
        }
    }

    fn long_floats(&self) -> Option<Vec<f64>> {
        let values = self.as_list().filter(|values| values.len() >= COUNT_MIN)?;
        values
            .iter()
            .map(|it| if let Self::Float(number) = it { Some(*number) } else { None })
            .collect()
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the callers check what is lost")]
fn single(number: f64) -> f32 {
    number as f32
}

fn is_single(number: f64) -> bool {
    f64::from(single(number)).to_bits() == number.to_bits()
}

fn singles(numbers: &[f64]) -> Value {
    let bytes: Vec<_> = numbers.iter().map(|number| single(*number).to_le_bytes()).collect();
    Value::Bytes(bytes.into_flattened())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(last: f64) -> Value {
        Value::List((0..99).map(f64::from).chain([last]).map(Value::Float).collect())
    }

    fn stored(mut value: Value, may_round: bool) -> Value {
        value.pack_floats(may_round);
        Value::from_json(&value.to_json()).unwrap()
    }

    #[test]
    fn a_packed_list_stands_for_the_original_and_for_no_other() {
        for last in [0.5, -0.0, 0.1, 1e300, 5e-324, f64::NAN, f64::INFINITY] {
            let exact = stored(list(last), false);
            let numbers = exact.floats().unwrap().numbers().map(Value::Float).collect();
            assert_eq!(Value::List(numbers), list(last));
            assert_eq!(exact.to_plain_json(), list(last).to_plain_json());
            let forms = [list(last), list(last).omitted(), exact, stored(list(last), true)];
            for form in &forms {
                assert_eq!(form.omitting(0), list(last).omitted(), "{last}");
                assert!(forms.iter().all(|other| form.is_equal_modulo_omitted(other)), "{last}");
                assert!(!form.is_equal_modulo_omitted(&stored(list(0.1 + 1e-15), true)));
            }
        }
    }

    #[test]
    fn the_stored_forms_stay_readable() {
        for (text, plain) in [
            (r#"{"$bytes":{"floats:f4":{"$bytes":"AADAPw=="}}}"#, "[1.5]"),
            (r#"{"$bytes":{"floats:f4:00ff":{"$bytes":"AADAPw=="}}}"#, "[1.5]"),
            (r#"{"$bytes":{"floats:f8":{"$bytes":"mpmZmZmZuT8="}}}"#, "[0.1]"),
        ] {
            assert_eq!(Value::from_json(text).unwrap().to_plain_json().as_deref(), Ok(plain));
        }
    }
}
