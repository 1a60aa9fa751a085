//! Packs the lists of floats in the values of a run (see `floats.rs`), always without loss.
//!
//! A run's values reach the application, to which an earlier release would return the raw bytes.
//! Each list therefore has a second tag, for which that release asks for an upgrade instead.

use std::borrow::Cow;

use super::{Floats, Typed, Value};

/// It has the form of the Python package's tags.
const TAG: &str = r#"py1:["floats",[],[],0]"#;
/// A list of this length is a shared value of its run even when it is packed.
pub const FLOATS_MIN: usize = 128;
/// The number of floats from which the length of a list's text is estimated.
const SAMPLES: usize = 16;

impl Value {
    /// Packs the long lists of floats in this value. Returns whether there were any.
    pub fn pack_for_run(&mut self) -> bool {
        let pack = |found: bool, part: &mut Self| part.pack_for_run() || found;
        match self {
            Self::List(items) => match packed(items) {
                Some(packed) => {
                    *self = packed;
                    true
                }
                None => items.iter_mut().fold(false, pack),
            },
            Self::Map(entries) => entries.iter_mut().map(|(_, item)| item).fold(false, pack),
            Self::Typed(typed) => typed.value.pack_for_run(),
            _ => false,
        }
    }

    /// What [`Self::pack_for_run`] makes of a list of these floats, unless it leaves it as it is.
    pub fn packed_for_run(numbers: &[f64]) -> Option<Self> {
        if numbers.len() < FLOATS_MIN {
            return None;
        }
        let packed = Self::from_floats(numbers);
        // Zeros and rounded numbers are shorter as text, by which limits are measured.
        let sample = (0..SAMPLES).map(|it| numbers[it * (numbers.len() - 1) / (SAMPLES - 1)]);
        let sample = Self::List(sample.map(Self::Float).collect());
        let text_bytes = sample.to_json().len() * numbers.len() / SAMPLES;
        (packed.weight() / 3 * 4 < text_bytes).then(|| Typed::new(TAG, packed).into())
    }

    /// The items, if this is a packed list.
    pub fn packed_floats(&self) -> Option<Floats<'_>> {
        if let Self::Typed(typed) = self { typed.packed_floats() } else { None }
    }

    /// Whether the value contains a packed list.
    pub fn has_packed(&self) -> bool {
        match self {
            Self::List(items) => items.iter().any(Self::has_packed),
            Self::Map(entries) => entries.iter().any(|(_, item)| item.has_packed()),
            Self::Typed(typed) => typed.tag == TAG || typed.value.has_packed(),
            _ => false,
        }
    }

    /// The value as it was before [`Self::pack_for_run`].
    pub fn unpacked(&self) -> Cow<'_, Self> {
        let mut value = Cow::Borrowed(self);
        if self.has_packed() {
            value.to_mut().unpack();
        }
        value
    }

    fn unpack(&mut self) {
        match self {
            Self::List(items) => items.iter_mut().for_each(Self::unpack),
            Self::Map(entries) => entries.iter_mut().map(|(_, item)| item).for_each(Self::unpack),
            Self::Typed(typed) => match typed.packed_floats() {
                Some(floats) => *self = Self::List(floats.numbers().map(Self::Float).collect()),
                None => typed.value.unpack(),
            },
            _ => {}
        }
    }
}

impl Typed {
    /// The items, if this is a packed list.
    pub fn packed_floats(&self) -> Option<Floats<'_>> {
        if self.tag == TAG { self.value.floats() } else { None }
    }
}

fn packed(items: &[Value]) -> Option<Value> {
    if items.len() < FLOATS_MIN {
        return None;
    }
    let float = |item: &Value| if let Value::Float(number) = item { Some(*number) } else { None };
    Value::packed_for_run(&items.iter().map(float).collect::<Option<Vec<_>>>()?)
}
