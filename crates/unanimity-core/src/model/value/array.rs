//! Decodes numpy arrays, which are carried as raw bytes.
//!
//! An array's tag is `ndarray:<dtype>`, and its value is a map with `shape` and `data`, in C order.
//! Invariant: arrays whose elements are neither numbers nor booleans are rejected.

use super::{Text, Typed, Value};

impl Value {
    /// The array's elements as nested lists, or `None` if this is not an array.
    pub fn numbers(&self) -> Option<Result<Self, String>> {
        match self {
            Self::Typed(typed) if typed.name() == "ndarray" => Some(numbers_of(typed)),
            _ => None,
        }
    }
}

pub(super) fn numbers_of(typed: &Typed) -> Result<Value, String> {
    let element = typed.detail();
    let shape: Option<Vec<usize>> =
        typed.value.get("shape").and_then(Value::as_list).map(|sizes| {
            sizes.iter().filter_map(|size| usize::try_from(size.as_int()?).ok()).collect()
        });
    let (Some(shape), Some(Value::Bytes(data))) = (shape, typed.value.get("data")) else {
        return Err("is an array without a shape or data".to_owned());
    };
    let read = reader(element).ok_or_else(|| {
        format!(
            "is a numpy array with unsupported dtype {element:?}; convert it to a numeric \
             dtype of at most 64 bits, or use a list"
        )
    })?;
    let size = element[2..].parse::<usize>().unwrap_or(1).max(1);
    let count = shape.iter().try_fold(1_usize, |count, size| count.checked_mul(*size));
    if count != Some(data.len() / size) {
        return Err("is an array whose data does not match its shape".to_owned());
    }
    let mut numbers = data.chunks_exact(size).map(read);
    Ok(nested(&shape, &mut numbers))
}

fn nested(shape: &[usize], numbers: &mut impl Iterator<Item = Value>) -> Value {
    match shape {
        [] => numbers.next().unwrap_or_default(),
        [count, inner @ ..] => Value::List((0..*count).map(|_| nested(inner, numbers)).collect()),
    }
}

/// The function that decodes one element of a dtype such as `<f4`.
fn reader(element: &str) -> Option<fn(&[u8]) -> Value> {
    /// Builds a decoder for the dtype's byte order.
    macro_rules! number {
        ($type:ty, $make:expr) => {
            if element.starts_with('>') {
                |bytes: &[u8]| $make(<$type>::from_be_bytes(bytes.try_into().unwrap_or_default()))
            } else {
                |bytes: &[u8]| $make(<$type>::from_le_bytes(bytes.try_into().unwrap_or_default()))
            }
        };
    }
    Some(match element.get(1..)? {
        "b1" => |bytes: &[u8]| Value::Bool(bytes != [0]),
        "i1" => number!(i8, |number: i8| Value::Int(number.into())),
        "i2" => number!(i16, |number: i16| Value::Int(number.into())),
        "i4" => number!(i32, |number: i32| Value::Int(number.into())),
        "i8" => number!(i64, Value::Int),
        "u1" => number!(u8, |number: u8| Value::Int(number.into())),
        "u2" => number!(u16, |number: u16| Value::Int(number.into())),
        "u4" => number!(u32, |number: u32| Value::Int(number.into())),
        "u8" => number!(u64, |number: u64| {
            let large = |_| Typed::new("int", Text::from(number.to_string())).into();
            i64::try_from(number).map_or_else(large, Value::Int)
        }),
        "f2" => number!(u16, |bits: u16| Value::Float(half(bits))),
        // Convert via the shortest decimal form, so that 0.1 stays 0.1 in double precision.
        "f4" => number!(f32, |number: f32| {
            Value::Float(number.to_string().parse().unwrap_or_else(|_| number.into()))
        }),
        "f8" => number!(f64, Value::Float),
        _ => return None,
    })
}

/// Decodes a half-precision float, which has 5 exponent bits and 10 fraction bits.
fn half(bits: u16) -> f64 {
    let (exponent, digits) = (i32::from((bits >> 10) & 0x1f), bits & 0x3ff);
    let fraction = f64::from(digits) / 1_024.0;
    let size = match exponent {
        0 => fraction * 2_f64.powi(-14),
        31 if digits == 0 => f64::INFINITY,
        31 => f64::NAN,
        _ => (1.0 + fraction) * 2_f64.powi(exponent - 15),
    };
    if bits >> 15 == 1 { -size } else { size }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn array(element: &str, shape: &[i64], data: &[u8]) -> Value {
        let shape = Value::List(shape.iter().map(|size| (*size).into()).collect());
        let parts = vec![("shape".into(), shape), ("data".into(), Value::Bytes(data.to_vec()))];
        Typed::new(&format!("ndarray:{element}"), Value::Map(parts)).into()
    }

    #[test]
    fn arrays_are_read_in_their_byte_order_and_shape() {
        let shown = |value: Value| value.numbers().unwrap().unwrap().to_json();
        let floats: Vec<u8> =
            [0.1_f32, 2.0].iter().flat_map(|number| number.to_le_bytes()).collect();
        assert_eq!(shown(array("<f4", &[2], &floats)), "[0.1,2.0]");
        assert_eq!(shown(array(">i2", &[2, 1], &[0, 1, 255, 255])), "[[1],[-1]]");
        assert_eq!(shown(array("|b1", &[0], &[])), "[]");
        let halves: Vec<u8> = [0x3e00_u16, 0xc000, 0x0001, 0x7bff, 0x8000]
            .iter()
            .flat_map(|bits| bits.to_le_bytes())
            .collect();
        let text = "[1.5,-2.0,5.960464477539063e-8,65504.0,-0.0]";
        assert_eq!(shown(array("<f2", &[5], &halves)), text);
        assert!(array("|O8", &[0], &[]).numbers().unwrap().unwrap_err().contains("dtype"));
    }
}
