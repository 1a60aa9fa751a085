//! Converts between Python values and the engine's values.
//!
//! JSON types and bytes are converted here, and `unanimity._values` encodes and decodes all others.
//! Invariant: the error for an unsupported value includes the path to that value.

use std::fmt::Write as _;
use std::sync::Mutex;

use pyo3::exceptions::PyNotImplementedError;
use pyo3::prelude::*;
use pyo3::types::{
    PyBool, PyByteArray, PyBytes, PyDict, PyFloat, PyInt, PyList, PyString, PyTuple,
};
use unanimity::model::ids::hex;
use unanimity::model::value::{Entry, FLOATS_MIN, Text, Typed, Value};

use crate::errors;
use crate::once::{OnceCell, intern};
use crate::values::budget::{Budget, LimitExceeded};
use crate::values::{long_lists, tagged, value_size};

/// The maximum nesting depth of lists and dicts. Each level uses stack space in every thread that
/// handles the value.
pub(crate) const DEPTH_MAX: usize = 400;
/// The nesting depth that a typed value counts for, because its JSON form has two extra levels.
const TYPED_DEPTH: usize = 3;

/// The maximum number of values to preallocate for, since a longer list may yet be rejected.
const RESERVED_MAX: usize = 1 << 16;

/// The maximum number of bytes to copy while holding the GIL.
const COPIED_MAX: usize = 1 << 20;

/// An error in a value, with the path to it.
pub(crate) struct BadValue {
    path: String,
    problem: Box<str>,
    /// An exit exception, such as Ctrl-C.
    pub(crate) raised: Option<PyErr>,
    /// The limit that was exceeded, if the value's only problem is its size.
    pub(crate) excess: Option<LimitExceeded>,
}

impl BadValue {
    fn new(problem: impl Into<Box<str>>) -> Self {
        Self { path: String::new(), problem: problem.into(), raised: None, excess: None }
    }

    /// The exit exception, if there was one. Otherwise `error` creates the exception.
    pub(crate) fn into_error(mut self, what: &str, error: impl FnOnce(String) -> PyErr) -> PyErr {
        self.raised.take().unwrap_or_else(|| error(self.describe(what)))
    }

    fn inside(mut self, step: &str) -> Self {
        self.path.insert_str(0, step);
        self
    }

    /// Formats the error, such as `operations[1]['value'] is too large`.
    pub(crate) fn describe(&self, root: &str) -> String {
        format!("{root}{} {}", self.path, self.problem)
    }
}

impl From<PyErr> for BadValue {
    fn from(error: PyErr) -> Self {
        let mut bad = Self::new(format!("cannot be read: {error}"));
        let is_exit_exception = Python::attach(|py| errors::is_exit(py, &error));
        bad.raised = is_exit_exception.then_some(error);
        bad
    }
}

impl From<LimitExceeded> for BadValue {
    fn from(excess: LimitExceeded) -> Self {
        Self { excess: Some(excess), ..Self::new("is too large") }
    }
}

pub(crate) fn to_value(object: &Bound<'_, PyAny>) -> Result<Value, BadValue> {
    value_within(object, &mut Budget::unlimited())
}

/// Converts a value that is called `what`. `error` creates the exception for an unsupported one.
pub(crate) fn value_or(
    object: &Bound<'_, PyAny>,
    what: &str,
    error: impl FnOnce(String) -> PyErr,
) -> PyResult<Value> {
    to_value(object).map_err(|bad| bad.into_error(what, error))
}

/// Converts a value within a budget.
pub(crate) fn value_within(
    object: &Bound<'_, PyAny>,
    budget: &mut Budget,
) -> Result<Value, BadValue> {
    if let Some(left) = budget.bytes_left() {
        value_size::check(object, left)?;
    }
    value_at(object, 0, budget)
}

/// Whether a value is exactly a str, bytes, a number, a bool or None.
pub(crate) fn is_scalar(value: &Bound<'_, PyAny>) -> bool {
    value.is_exact_instance_of::<PyString>()
        || value.is_exact_instance_of::<PyInt>()
        || value.is_exact_instance_of::<PyFloat>()
        || value.is_none()
        || value.is_exact_instance_of::<PyBool>()
        || value.is_exact_instance_of::<PyBytes>()
}

fn value_at(
    object: &Bound<'_, PyAny>,
    depth: usize,
    budget: &mut Budget,
) -> Result<Value, BadValue> {
    if let Ok(text) = object.cast_exact::<PyString>() {
        return text_of(text, budget);
    }
    budget.spend(object.py(), 0)?;
    if let Ok(number) = object.cast_exact::<PyInt>() {
        return int_of(number);
    }
    if let Ok(truth) = object.cast::<PyBool>() {
        return Ok(Value::Bool(truth.is_true()));
    }
    if let Ok(number) = object.cast_exact::<PyFloat>() {
        return Ok(Value::Float(number.value()));
    }
    if object.is_none() {
        return Ok(Value::Null);
    }
    check_depth(depth)?;
    if let Ok(dict) = object.cast_exact::<PyDict>() {
        return map_of(dict, depth, budget);
    }
    if let Ok(list) = object.cast_exact::<PyList>() {
        if let Some(packed) = budget.packs_floats.then(|| packed_list(list)).flatten() {
            return Ok(packed);
        }
        return items_of(list.as_any(), depth + 1, budget).map(Value::List);
    }
    if let Ok(bytes) = object.cast_exact::<PyBytes>() {
        return bytes_of(bytes, budget);
    }
    if let Ok(tuple) = object.cast_exact::<PyTuple>() {
        let items = items_of(tuple.as_any(), depth + TYPED_DEPTH, budget)?;
        return Ok(Typed::new("tuple", Value::List(items)).into());
    }
    other_at(object, depth, budget)
}

fn packed_list(list: &Bound<'_, PyList>) -> Option<Value> {
    if list.len() < FLOATS_MIN || !list.get_item(0).ok()?.is_exact_instance_of::<PyFloat>() {
        return None;
    }
    Value::packed_for_run(&long_lists::floats_of(list)?)
}

fn check_depth(depth: usize) -> Result<(), BadValue> {
    if depth >= DEPTH_MAX {
        return Err(BadValue::new(format!("is nested deeper than {DEPTH_MAX} levels")));
    }
    Ok(())
}

fn text_of(text: &Bound<'_, PyString>, budget: &mut Budget) -> Result<Value, BadValue> {
    // Charge this before encoding, which also takes time.
    budget.spend(text.py(), text.len()?)?;
    let py = text.py();
    let text = text.to_str();
    let text = text.map_err(|_| {
        BadValue::new("is a str with lone surrogates, which cannot be encoded as UTF-8")
    })?;
    Ok(if text.len() > COPIED_MAX {
        budget.without_python(py, || Value::from(text))
    } else {
        Value::from(text)
    })
}

fn bytes_of(bytes: &Bound<'_, PyBytes>, budget: &mut Budget) -> Result<Value, BadValue> {
    let (py, bytes) = (bytes.py(), bytes.as_bytes());
    budget.spend(py, bytes.len())?;
    Ok(if bytes.len() > COPIED_MAX {
        budget.without_python(py, || Value::Bytes(bytes.to_vec()))
    } else {
        Value::Bytes(bytes.to_vec())
    })
}

fn int_of(number: &Bound<'_, PyInt>) -> Result<Value, BadValue> {
    if let Ok(number) = number.extract::<i64>() {
        return Ok(Value::Int(number));
    }
    // Python limits the number of decimal digits, but not the number of hexadecimal digits.
    let digits = number.str().or_else(|_| {
        number.call_method1("__format__", ("#x",))?.cast_into::<PyString>().map_err(PyErr::from)
    })?;
    Ok(Typed::new("int", text_of(&digits, &mut Budget::unlimited())?).into())
}

fn map_of(dict: &Bound<'_, PyDict>, depth: usize, budget: &mut Budget) -> Result<Value, BadValue> {
    // A dict must not change during iteration.
    let copy = if budget.releases_gil() { Some(dict.copy()?) } else { None };
    let dict = copy.as_ref().unwrap_or(dict);
    let mut entries = Vec::with_capacity(dict.len().min(RESERVED_MAX));
    for (key, value) in dict {
        let Ok(name) = key.cast::<PyString>() else {
            let kind = key.get_type().name()?.to_string();
            return Err(BadValue::new(format!("has a key of type {kind}; keys must be str")));
        };
        let name = name.to_str().map_err(|_| BadValue::new("has a key with lone surrogates"))?;
        let value = value_at(&value, depth + 1, budget);
        let value = value.map_err(|bad| bad.inside(&format!("['{name}']")))?;
        entries.push((name.into(), value));
    }
    Ok(Value::Map(entries))
}

fn items_of(
    items: &Bound<'_, PyAny>,
    depth: usize,
    budget: &mut Budget,
) -> Result<Vec<Value>, BadValue> {
    let mut values = Vec::with_capacity(items.len()?.min(RESERVED_MAX));
    for (index, item) in items.try_iter()?.enumerate() {
        let item = item?;
        // An embedding has thousands of these.
        if let Ok(number) = item.cast_exact::<PyFloat>() {
            budget.spend(item.py(), 0)?;
            values.push(Value::Float(number.value()));
            continue;
        }
        let value = value_at(&item, depth, budget);
        values.push(value.map_err(|bad| bad.inside(&format!("[{index}]")))?);
    }
    Ok(values)
}

/// Converts an object of any other class.
fn other_at(
    object: &Bound<'_, PyAny>,
    depth: usize,
    budget: &mut Budget,
) -> Result<Value, BadValue> {
    static ENCODE: Class = Class::new("unanimity._values", "encode");
    if let Some((tag, state)) = tagged::tag_and_state(object)? {
        let (fields, depth) = (object.cast::<PyDict>().map_err(PyErr::from)?, depth + TYPED_DEPTH);
        let value = if state.is_none() {
            check_depth(depth)?;
            map_of(fields, depth, budget)?
        } else {
            let both = PyList::new(object.py(), [fields.copy()?.into_any(), state])?;
            value_at(both.as_any(), depth, budget)?
        };
        return Ok(Typed { tag, value }.into());
    }
    if let Some(value) = common_of(object, budget)? {
        return Ok(value);
    }
    if budget.bytes_left().is_none() {
        // Encoding copies an array, so a large one must be left to the thread that measures first.
        let bytes = value_size::buffer_bytes(object)?;
        budget.spend(object.py(), if bytes > COPIED_MAX { bytes } else { 0 })?;
    }
    budget.spend_call(object.py())?;
    let encoded = ENCODE.get(object.py())?.call1((object,))?;
    if let Ok(words) = encoded.cast::<PyString>() {
        return Err(BadValue::new(words.to_string()));
    }
    if encoded.is_none() {
        return subclass_at(object, depth, budget);
    }
    let (tag, plain): (Option<String>, Bound<'_, PyAny>) = encoded.extract()?;
    let Some(tag) = tag else { return value_at(&plain, depth + 1, budget) };
    // The items of a set must be sorted first.
    let packs_floats = std::mem::take(&mut budget.packs_floats);
    let mut value = value_at(&plain, depth + TYPED_DEPTH, budget)?;
    budget.packs_floats = packs_floats;
    if let ("set" | "frozenset", Value::List(items)) = (tag.as_str(), &mut value) {
        // A set's iteration order differs between processes, so sort it.
        items.sort_by_cached_key(Value::to_json);
    }
    Ok(Typed::new(&tag, value).into())
}

/// Encodes the types that are most common in rows, exactly as `encode` would, because thousands of
/// Python calls would take longer than the query. Returns `None` for other types.
fn common_of(object: &Bound<'_, PyAny>, budget: &mut Budget) -> Result<Option<Value>, BadValue> {
    static COMMON: Class = Class::new("unanimity._values", "common_types");
    let py = object.py();
    let common = COMMON.get(py)?.cast::<PyDict>().map_err(PyErr::from)?;
    let Some(name) = common.get_item(object.get_type())? else { return Ok(None) };
    let name: Text = name.extract::<&str>()?.into();
    let (tag, text) = match name.as_str() {
        "uuid" => {
            let number: u128 = object.getattr(intern!(py, "int"))?.extract()?;
            budget.spend(py, UUID_LENGTH)?;
            return Ok(Some(Typed { tag: name, value: uuid_text(number).into() }.into()));
        }
        "decimal" => (name, object.str()?.into_any()),
        _ => {
            let Some(tag) = tag_of_time(object, name)? else { return Ok(None) };
            if tag == "datetime"
                && let Some(text) = datetime_text(object)?
            {
                budget.spend(py, text.len())?;
                return Ok(Some(Typed { tag, value: text.into() }.into()));
            }
            (tag, object.call_method0(intern!(py, "isoformat"))?)
        }
    };
    let text = text.cast::<PyString>().map_err(PyErr::from)?;
    Ok(Some(Typed { tag, value: text_of(text, budget)? }.into()))
}

const UUID_LENGTH: usize = 36;

fn uuid_text(number: u128) -> Text {
    let digits = hex(&number.to_be_bytes());
    let parts = [&digits[..8], &digits[8..12], &digits[12..16], &digits[16..20], &digits[20..]];
    parts.join("-").into()
}

/// The inverse of [`uuid_text`]. It creates the object as unpickling does, without Python code.
fn uuid_of(py: Python<'_>, text: &str) -> PyResult<Option<Py<PyAny>>> {
    static PARTS: Class = Class::new("unanimity._values", "uuid_parts");
    let digits = text.replace('-', "");
    let (32, Ok(number)) = (digits.len(), u128::from_str_radix(&digits, 16)) else {
        return Ok(None);
    };
    let (new, set, safety): (Bound<'_, PyAny>, Bound<'_, PyAny>, Bound<'_, PyAny>) =
        PARTS.get(py)?.extract()?;
    let made = new.call0()?;
    set.call1((&made, intern!(py, "int"), number))?;
    set.call1((&made, intern!(py, "is_safe"), safety))?;
    Ok(Some(made.unbind()))
}

/// Formats a datetime that is naive or in UTC like `isoformat`, which calls `sprintf` per field.
fn datetime_text(object: &Bound<'_, PyAny>) -> PyResult<Option<Text>> {
    static UTC: Class = Class::new("unanimity._values", "UTC");
    let py = object.py();
    let zone = object.getattr(intern!(py, "tzinfo"))?;
    if !zone.is_none() && !zone.is(UTC.get(py)?) {
        return Ok(None);
    }
    let field = |name: &Bound<'_, PyString>| object.getattr(name)?.extract::<u32>();
    let (year, month) = (field(intern!(py, "year"))?, field(intern!(py, "month"))?);
    let (day, hour) = (field(intern!(py, "day"))?, field(intern!(py, "hour"))?);
    let (minute, second) = (field(intern!(py, "minute"))?, field(intern!(py, "second"))?);
    let micros = field(intern!(py, "microsecond"))?;
    let mut text = String::with_capacity(32);
    // Writing to a string cannot fail.
    let _ = write!(text, "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}");
    if micros > 0 {
        let _ = write!(text, ".{micros:06}");
    }
    text.push_str(if zone.is_none() { "" } else { "+00:00" });
    Ok(Some(text.into()))
}

/// The tag for a date, or for a datetime that is naive or has a fixed offset or a named zone.
/// Returns `None` for any other datetime.
fn tag_of_time(object: &Bound<'_, PyAny>, name: Text) -> PyResult<Option<Text>> {
    static OFFSET: Class = Class::new("datetime", "timezone");
    static ZONE: Class = Class::new("zoneinfo", "ZoneInfo");
    let py = object.py();
    if name != "datetime" {
        return Ok(Some(name));
    }
    if object.getattr(intern!(py, "fold"))?.is_truthy()? {
        return Ok(None);
    }
    let zone = object.getattr(intern!(py, "tzinfo"))?;
    if zone.is_none() || zone.get_type().is(OFFSET.get(py)?) {
        return Ok(Some(name));
    }
    if !zone.get_type().is(ZONE.get(py)?) {
        return Ok(None);
    }
    // A time zone loaded from a file may have no name.
    let key = zone.getattr(intern!(py, "key"))?;
    Ok(key.extract::<&str>().ok().map(|key| [&name, ":", key].concat().into()))
}

/// Converts an instance of a subclass as its base class.
fn subclass_at(
    object: &Bound<'_, PyAny>,
    depth: usize,
    budget: &mut Budget,
) -> Result<Value, BadValue> {
    if let Ok(text) = object.cast::<PyString>() {
        return text_of(text, budget);
    }
    if let Ok(number) = object.cast::<PyInt>() {
        return int_of(number);
    }
    if let Ok(number) = object.cast::<PyFloat>() {
        return Ok(Value::Float(number.value()));
    }
    if let Ok(dict) = object.cast::<PyDict>() {
        return map_of(dict, depth, budget);
    }
    if let Ok(bytes) = object.cast::<PyBytes>() {
        return bytes_of(bytes, budget);
    }
    if let Ok(bytes) = object.cast::<PyByteArray>() {
        budget.spend(object.py(), bytes.len())?;
        return Ok(Value::Bytes(bytes.to_vec()));
    }
    if object.cast::<PyList>().is_ok() {
        return items_of(object, depth + 1, budget).map(Value::List);
    }
    if object.cast::<PyTuple>().is_ok() {
        let items = items_of(object, depth + TYPED_DEPTH, budget)?;
        return Ok(Typed::new("tuple", Value::List(items)).into());
    }
    let kind = object.get_type().name()?.to_string();
    Err(BadValue::new(format!(
        "has unsupported type {kind}; use a standard type, or register the class with \
         unanimity.register_type"
    )))
}

/// What to return for an object whose class is not available in this process.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum OnMissingClass {
    /// Its plain form, for display.
    Plain,
    /// An error, because a store might treat a different type differently.
    Error,
}

/// Converts a value to a Python object, falling back to its plain form if the class is unavailable.
pub(crate) fn from_value(py: Python<'_>, value: &Value) -> PyResult<Py<PyAny>> {
    object_of(py, value, OnMissingClass::Plain)
}

/// Converts a value to a Python object.
pub(crate) fn object_of(
    py: Python<'_>,
    value: &Value,
    on_missing: OnMissingClass,
) -> PyResult<Py<PyAny>> {
    Ok(match value {
        Value::Null => py.None(),
        Value::Bool(truth) => PyBool::new(py, *truth).to_owned().into_any().unbind(),
        Value::Int(number) => number.into_pyobject(py)?.into_any().unbind(),
        Value::Float(number) => number.into_pyobject(py)?.into_any().unbind(),
        Value::Text(text) => PyString::new(py, text).into_any().unbind(),
        Value::Bytes(bytes) => PyBytes::new(py, bytes).into_any().unbind(),
        Value::List(values) => {
            let list = PyList::empty(py);
            for value in values {
                match value {
                    Value::Float(number) => list.append(*number)?,
                    other => list.append(object_of(py, other, on_missing)?)?,
                }
            }
            list.into_any().unbind()
        }
        Value::Map(entries) => fill_dict(PyDict::new(py), entries, on_missing)?,
        Value::Typed(typed) => typed_object(py, typed, on_missing)?,
    })
}

pub(crate) fn fill_dict(
    dict: Bound<'_, PyDict>,
    entries: &[Entry],
    on_missing: OnMissingClass,
) -> PyResult<Py<PyAny>> {
    for (key, value) in entries {
        dict.set_item(key_of(dict.py(), key), object_of(dict.py(), value, on_missing)?)?;
    }
    Ok(dict.into_any().unbind())
}

/// The number of cached dict keys, and the maximum length of a cached key in bytes.
const KEY_CACHE_SIZE: usize = 256;
const KEY_BYTES_MAX: usize = 24;

/// Returns the `str` for a key. Rows and records repeat the same few keys, so each is created and
/// hashed only once.
fn key_of<'py>(py: Python<'py>, key: &Text) -> Bound<'py, PyString> {
    type Kept = Option<(Text, Py<PyString>)>;
    static KEYS: Mutex<[Kept; KEY_CACHE_SIZE]> = Mutex::new([const { None }; KEY_CACHE_SIZE]);
    let Some(mut keys) = KEYS.try_lock().ok().filter(|_| key.len() <= KEY_BYTES_MAX) else {
        return PyString::new(py, key);
    };
    let hash = key.bytes().fold(0_usize, |hash, byte| hash.wrapping_mul(31) ^ usize::from(byte));
    let kept = &mut keys[hash % KEY_CACHE_SIZE];
    kept.take_if(|(known, _)| known != key);
    let (_, made) = kept.get_or_insert_with(|| (key.clone(), PyString::new(py, key).unbind()));
    made.bind(py).clone()
}

fn decode<'py>(tag: &Text, plain: &Bound<'py, PyAny>) -> PyResult<Bound<'py, PyAny>> {
    static COMMON: Class = Class::new("unanimity._values", "common_decoders");
    static DECODE: Class = Class::new("unanimity._values", "decode");
    let py = plain.py();
    let tag = key_of(py, tag);
    match COMMON.get(py)?.cast::<PyDict>()?.get_item(&tag)? {
        Some(decoder) => decoder.call1((plain,)),
        None => DECODE.get(py)?.call1((tag, plain)),
    }
}

fn typed_object(py: Python<'_>, typed: &Typed, on_missing: OnMissingClass) -> PyResult<Py<PyAny>> {
    if let Some(floats) = typed.floats().or_else(|| typed.packed_floats()) {
        return Ok(PyList::new(py, floats.numbers())?.into_any().unbind());
    }
    let native = match (typed.tag.as_str(), &typed.value) {
        ("uuid", Value::Text(text)) => uuid_of(py, text)?,
        _ => tagged::from_engine(py, typed, on_missing)?,
    };
    if let Some(made) = native {
        return Ok(made);
    }
    let plain = object_of(py, &typed.value, on_missing)?;
    match decode(&typed.tag, plain.bind(py)) {
        Ok(made) if made.is(py.NotImplemented()) => {
            // Without numpy, its numbers are converted to Python numbers.
            let numbers = Value::from(typed.clone()).numbers();
            let numbers = numbers.map(|numbers| numbers.map_err(PyNotImplementedError::new_err));
            numbers.map_or(Ok(plain), |numbers| object_of(py, &numbers?, on_missing))
        }
        Err(error) if on_missing == OnMissingClass::Plain && !errors::is_exit(py, &error) => {
            Ok(plain)
        }
        made => made.map(Bound::unbind),
    }
}

/// A class from the Python package, looked up once and cached.
pub(crate) struct Class {
    module: &'static str,
    name: &'static str,
    found: OnceCell<Py<PyAny>>,
}

impl Class {
    pub(crate) const fn new(module: &'static str, name: &'static str) -> Self {
        Self { module, name, found: OnceCell::new() }
    }

    pub(crate) fn get<'py>(&'py self, py: Python<'py>) -> PyResult<&'py Bound<'py, PyAny>> {
        let class = self.found.get_or_try_init(py, || {
            py.import(self.module)?.getattr(self.name).map(Bound::unbind)
        })?;
        Ok(class.bind(py))
    }
}
