//! Runs a conversion plan, which checks, copies and measures a value in one pass.
//!
//! `unanimity._values.plans` compiles the plans, and defines their rules. Invariants: anything
//! that a plan does not cover is declined, and left to the general path, which reports the errors.
//! The work is proportional to the memory that the value occupies.

use std::collections::HashSet;

use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PySet, PyString, PyTuple};
use unanimity::model::value::FLOATS_MIN;

use crate::once::intern;
use crate::values::convert::Class;
use crate::values::{long_lists, tagged};

// The first item of a rule, as in `plans.Action`.
const KEEP: u8 = 0;
const MEASURE: u8 = 1;
const ITEMS: u8 = 2;
const ENTRIES: u8 = 3;
const CALL: u8 = 4;
const BY_TAG: u8 = 5;
const WRITE_OBJECT: u8 = 6;
const READ_OBJECT: u8 = 7;

/// A value of this depth is within the journal's limit, whatever its containers are.
const DEPTH_MAX: usize = 64;
/// After this many items, a container that occurs again is declined.
const UNTRACKED_ITEMS: usize = 1 << 16;
/// A value with fewer items is declined as a whole, which costs less than a fallback.
const FALLBACK_ITEMS_MIN: usize = 8;
/// So is a value in which more than one in this many parts needs a fallback.
const PARTS_PER_FALLBACK: usize = 4;
/// The most that the general path counts for an item, apart from its text.
const ITEM_BYTES: usize = 4;

type Object<'py> = Bound<'py, PyAny>;
type Rule<'py> = Bound<'py, PyTuple>;
/// `None` if the value is declined.
type Converted<'py> = PyResult<Option<Object<'py>>>;

/// Returns the converted value, or `NotImplemented` if the plan does not cover it.
///
/// `fallback` takes an uncovered part, its plan and the remaining bytes. It returns the converted
/// part and its size, or None to decline the value. With `is_private`, the caller gives up the
/// value, whose long lists then need no copy.
#[pyfunction]
#[pyo3(signature = (value, plan, bytes_max = None, fallback = None, /, *, is_private = false))]
pub(crate) fn run_plan<'py>(
    value: &Bound<'py, PyAny>,
    plan: &Bound<'py, PyAny>,
    bytes_max: Option<usize>,
    fallback: Option<Py<PyAny>>,
    is_private: bool,
) -> PyResult<Bound<'py, PyAny>> {
    let (py, bytes_max) = (value.py(), bytes_max.unwrap_or(usize::MAX));
    let mut pass = Pass { bytes_max, bytes: ITEM_BYTES, fallback, is_private, ..Pass::default() };
    match pass.convert(value, plan) {
        Ok(Some(converted)) => Ok(converted),
        Err(error) if !error.is_instance_of::<PyException>(py) => Err(error),
        _ => Ok(py.NotImplemented().into_bound(py)),
    }
}

#[derive(Default)]
struct Pass {
    bytes_max: usize,
    bytes: usize,
    items: usize,
    depth: usize,
    /// The addresses of containers.
    seen: HashSet<usize>,
    /// `None` once the value is certain to be declined.
    fallback: Option<Py<PyAny>>,
    parts: usize,
    fallbacks: usize,
    is_private: bool,
}

/// Returns the rule for a class or a tag. The plan compiles a missing one.
fn rule_of<'py>(plan: &Object<'py>, key: &Object<'py>) -> PyResult<Option<(u8, Rule<'py>)>> {
    let found = match plan.cast::<PyDict>()?.get_item(key)? {
        Some(found) => found,
        None => plan.get_item(key)?,
    };
    let Ok(rule) = found.cast_into::<PyTuple>() else { return Ok(None) };
    let action: u8 = rule.get_borrowed_item(0)?.extract()?;
    Ok(Some((action, rule)))
}

/// Whether all items have one class, which their plan keeps.
fn are_kept<'py>(list: &Bound<'py, PyList>, rule: &Rule<'py>) -> PyResult<bool> {
    let first = list.get_item(0)?;
    let is_kept =
        matches!(rule_of(&rule.get_item(1)?, first.get_type().as_any())?, Some((KEEP, _)));
    Ok(is_kept && long_lists::are_all_like(list, &first))
}

impl Pass {
    fn convert<'py>(&mut self, value: &Object<'py>, plan: &Object<'py>) -> Converted<'py> {
        self.parts += 1;
        match self.by_rule(value, plan)? {
            None => self.by_fallback(value, plan),
            converted => Ok(converted),
        }
    }

    /// Leaves one part to the general path, so that it does not slow down the others.
    #[cold]
    fn by_fallback<'py>(&mut self, part: &Object<'py>, plan: &Object<'py>) -> Converted<'py> {
        self.fallbacks += 1;
        let is_worthwhile = self.depth > 0
            && self.items >= FALLBACK_ITEMS_MIN
            && self.fallbacks <= FALLBACK_ITEMS_MIN + self.parts / PARTS_PER_FALLBACK;
        let Some(fallback) = self.fallback.take().filter(|_| is_worthwhile) else {
            return Ok(None);
        };
        // Only the general path can limit the copies of a part that occurs repeatedly.
        if self.bytes > self.bytes_max || !self.seen.insert(part.as_ptr() as usize) {
            return Ok(None);
        }
        let result = fallback.bind(part.py()).call1((part, plan, self.bytes_max - self.bytes))?;
        let result: Option<(Object<'py>, usize)> = result.extract()?;
        let Some((converted, bytes)) = result else { return Ok(None) };
        self.bytes = self.bytes.saturating_add(bytes);
        self.fallback = Some(fallback);
        Ok(Some(converted))
    }

    fn by_rule<'py>(&mut self, value: &Object<'py>, plan: &Object<'py>) -> Converted<'py> {
        let py = value.py();
        let mut found = rule_of(plan, value.get_type().as_any())?;
        if matches!(found, Some((BY_TAG, _))) {
            found = rule_of(plan, &value.getattr(intern!(py, "tag"))?)?;
        }
        let Some((action, rule)) = found else { return Ok(None) };
        self.depth += 1;
        let converted = match action {
            KEEP => Some(value.clone()),
            MEASURE => self.fits_text(value)?.then(|| value.clone()),
            ITEMS => self.items(value, &rule)?,
            ENTRIES => self.entries(value.cast::<PyDict>()?, &rule)?,
            CALL => {
                let result = rule.get_item(1)?.call1((value,))?;
                (!result.is(py.NotImplemented())).then_some(result)
            }
            WRITE_OBJECT => self.write_object(value, &Layout::of(&rule)?)?,
            READ_OBJECT => self.read_object(value, &Layout::of(&rule)?)?,
            _ => None,
        };
        self.depth -= 1;
        Ok(converted)
    }

    /// Counts a `str` or `bytes`. Returns whether it is within the limit, and can be encoded.
    fn fits_text(&mut self, text: &Object<'_>) -> PyResult<bool> {
        self.bytes = self.bytes.saturating_add(text.len()?);
        Ok(self.bytes <= self.bytes_max
            && !text.cast_exact::<PyString>().is_ok_and(|it| it.to_str().is_err()))
    }

    /// Counts a container before it is copied. Returns whether it is within the limits.
    fn fits(&mut self, container: &Object<'_>, length: usize) -> bool {
        self.items += length;
        self.bytes = self.bytes.saturating_add(ITEM_BYTES * length);
        let is_new = self.items <= UNTRACKED_ITEMS || self.seen.insert(container.as_ptr() as usize);
        is_new && self.depth <= DEPTH_MAX && self.bytes <= self.bytes_max
    }

    /// Converts a list or a tuple. The rule's last plan applies to all further items.
    fn items<'py>(&mut self, value: &Object<'py>, rule: &Rule<'py>) -> Converted<'py> {
        let length = value.len()?;
        if !self.fits(value, length) {
            return Ok(None);
        }
        let (last, mut kept_class) = (rule.len() - 1, None);
        if let Ok(list) = value.cast_exact::<PyList>()
            && last == 1
            && length >= FLOATS_MIN
            && are_kept(list, rule)?
        {
            self.parts += 1;
            // No Python code has run since the check.
            let list = if self.is_private { list.clone() } else { list.get_slice(0, length) };
            return Ok(Some(list.into_any()));
        }
        // Only private copies are iterated, because Python code may change the original.
        let tuple = value.cast_exact::<PyTuple>().ok();
        let copy = match tuple {
            Some(tuple) => tuple.to_list(),
            None => value.cast::<PyList>()?.get_slice(0, length),
        };
        for (index, item) in copy.iter().enumerate() {
            if kept_class == Some(item.get_type_ptr()) {
                continue;
            }
            let plan = rule.get_item(last.min(index + 1))?;
            let Some(converted) = self.convert(&item, &plan)? else { return Ok(None) };
            if !converted.is(&item) {
                copy.set_item(index, converted)?;
            } else if index + 1 == last
                && matches!(rule_of(&plan, item.get_type().as_any())?, Some((KEEP, _)))
            {
                // An embedding needs one lookup, not one for each number.
                kept_class = Some(item.get_type_ptr());
            }
        }
        Ok(Some(if tuple.is_some() { copy.to_tuple().into_any() } else { copy.into_any() }))
    }

    fn entries<'py>(&mut self, dict: &Bound<'py, PyDict>, rule: &Rule<'py>) -> Converted<'py> {
        if !self.fits(dict.as_any(), dict.len()) {
            return Ok(None);
        }
        let (known, other) = (rule.get_item(1)?.cast_into::<PyDict>()?, rule.get_item(2)?);
        let copy = dict.copy()?;
        for (key, item) in &copy {
            if !key.is_exact_instance_of::<PyString>() || !self.fits_text(&key)? {
                return Ok(None);
            }
            let own = known.get_item(&key)?;
            let plan = own.as_ref().unwrap_or(&other);
            let Some(converted) = self.convert(&item, plan)? else { return Ok(None) };
            if !converted.is(&item) {
                copy.set_item(key, converted)?;
            }
        }
        Ok(Some(copy.into_any()))
    }

    /// Converts the fields in their declared order. Returns whether `from` has exactly those.
    fn fields<'py>(
        &mut self,
        owner: &Object<'py>,
        from: &Bound<'py, PyDict>,
        to: &Bound<'py, PyDict>,
        layout: &Layout<'py>,
    ) -> PyResult<bool> {
        if from.len() != layout.fields.len() || !self.fits(owner, from.len()) {
            return Ok(false);
        }
        for (name, plan) in &layout.fields {
            let Some(item) = from.get_item(&name)? else { return Ok(false) };
            let Some(converted) = self.convert(&item, &plan)? else { return Ok(false) };
            self.bytes = self.bytes.saturating_add(name.len()?);
            to.set_item(name, converted)?;
        }
        Ok(self.bytes <= self.bytes_max)
    }

    fn write_object<'py>(&mut self, value: &Object<'py>, layout: &Layout<'py>) -> Converted<'py> {
        let py = value.py();
        let attributes = match &layout.slots {
            None => value.getattr(intern!(py, "__dict__"))?.cast_into::<PyDict>()?,
            Some(slots) => {
                let attributes = PyDict::new(py);
                for (name, get) in slots {
                    attributes.set_item(name, get.call1((value,))?)?;
                }
                attributes
            }
        };
        let state = match &layout.model {
            Some(model) => self.write_model_state(value, layout, &model.get_item(4)?)?,
            None => Some(py.None().into_bound(py)),
        };
        let Some(state) = state else { return Ok(None) };
        let record = tagged::new_dict(&layout.subject, &state)?;
        let is_written = self.fields(value, &attributes, &record, layout)?
            && (layout.check.is_none() || layout.check.call1((value, &record))?.is_truthy()?);
        Ok(is_written.then(|| record.into_any()))
    }

    /// The unset and the extra fields of a pydantic model, or None if it has neither.
    fn write_model_state<'py>(
        &mut self,
        model: &Object<'py>,
        layout: &Layout<'py>,
        extra_plan: &Object<'py>,
    ) -> Converted<'py> {
        let py = model.py();
        if !model.getattr(intern!(py, "__pydantic_private__"))?.is_none() {
            return Ok(None);
        }
        let given = model.getattr(intern!(py, "__pydantic_extra__"))?;
        let mut extra = None;
        if given.is_truthy()? {
            let Some(written) = self.by_rule(&given, extra_plan)? else { return Ok(None) };
            extra = Some(written.cast_into::<PyDict>()?);
        }
        let was_set = model.getattr(intern!(py, "__pydantic_fields_set__"))?;
        let mut unset = Vec::new();
        for (name, _) in layout.fields.iter().chain(extra.iter().flatten()) {
            if !was_set.contains(&name)? {
                unset.push(name);
            }
        }
        if unset.is_empty() && extra.is_none() {
            return Ok(Some(py.None().into_bound(py)));
        }
        let state = PyDict::new(py);
        if !unset.is_empty() {
            state.set_item(intern!(py, "unset"), unset)?;
        }
        if let Some(extra) = extra {
            state.set_item(intern!(py, "extra"), extra)?;
        }
        Ok(Some(state.into_any()))
    }

    fn read_object<'py>(&mut self, record: &Object<'py>, layout: &Layout<'py>) -> Converted<'py> {
        static NEW: Class = Class::new("unanimity._values.plans", "new_object");
        let py = record.py();
        let state = record.getattr(intern!(py, "state"))?;
        let mut unset = None;
        let mut extra = None;
        let mut is_covered = true;
        if !state.is_none() {
            let state = state.cast::<PyDict>()?;
            unset = state.get_item(intern!(py, "unset"))?;
            if let Some(model) = &layout.model
                && let Some(recorded) = state.get_item(intern!(py, "extra"))?
            {
                extra = self.by_rule(&recorded, &model.get_item(4)?)?;
            }
            is_covered = state.len() == usize::from(unset.is_some()) + usize::from(extra.is_some());
        }
        let fields = PyDict::new(py);
        if !is_covered || !self.fields(record, record.cast::<PyDict>()?, &fields, layout)? {
            return Ok(None);
        }
        let value = NEW.get(py)?.call1((&layout.subject,))?;
        if let Some(slots) = &layout.slots {
            for (name, set) in slots {
                set.call1((&value, fields.as_any().get_item(name)?))?;
            }
        } else {
            let attributes = value.getattr(intern!(py, "__dict__"))?.cast_into::<PyDict>()?;
            attributes.update(fields.as_mapping())?;
        }
        if let Some(model) = &layout.model {
            let was_set = PySet::new(py, fields.iter().map(|(name, _)| name))?;
            if let Some(extra) = &extra {
                for name in extra.try_iter()? {
                    was_set.add(name?)?;
                }
            } else if model.get_item(3)?.is_truthy()? {
                extra = Some(PyDict::new(py).into_any());
            }
            if let Some(unset) = unset {
                for name in unset.try_iter()? {
                    was_set.discard(name?)?;
                }
            }
            model.get_item(0)?.call1((&value, was_set))?;
            model.get_item(1)?.call1((&value, extra))?;
            model.get_item(2)?.call1((&value, py.None()))?;
        }
        Ok(Some(value))
    }
}

/// The rule for an object. See `plans.Layout`.
struct Layout<'py> {
    subject: Object<'py>,
    fields: Bound<'py, PyDict>,
    slots: Option<Bound<'py, PyDict>>,
    model: Option<Bound<'py, PyTuple>>,
    check: Object<'py>,
}

impl<'py> Layout<'py> {
    fn of(rule: &Rule<'py>) -> PyResult<Self> {
        Ok(Self {
            subject: rule.get_item(1)?,
            fields: rule.get_item(2)?.cast_into::<PyDict>()?,
            slots: rule.get_item(3)?.cast_into::<PyDict>().ok(),
            model: rule.get_item(4)?.cast_into::<PyTuple>().ok(),
            check: rule.get_item(5)?,
        })
    }
}
