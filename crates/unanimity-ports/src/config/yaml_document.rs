//! Parses a YAML document into a graph, with a port of libyaml, the parser that `PyYAML` follows.
//!
//! An alias is the index of its anchor's item, so the graph is never larger than the text.

use std::collections::HashMap;
use std::ffi::CStr;
use std::mem::MaybeUninit;

use unsafe_libyaml_norway as unsafe_yaml;

/// The parser's time is quadratic in the depth. `PyYAML` runs out of stack long before this.
const DEPTH_MAX: usize = 1_000;

/// The items of a document. The first one is the root.
pub(super) type Document = Vec<Item>;

pub(super) struct Item {
    pub(super) shape: Shape,
    pub(super) tag: Option<String>,
    /// The line number, starting at 1.
    pub(super) line: usize,
}

pub(super) enum Shape {
    Scalar {
        text: String,
        is_plain: bool,
    },
    List(Vec<usize>),
    /// Keys alternate with their values.
    Map(Vec<usize>),
}

/// Why a text is not one document. Each case has a line number.
pub(super) enum Unreadable {
    Syntax(usize, String),
    SecondDocument(usize),
    TooDeep(usize),
}

pub(super) fn parse(text: &str) -> Result<Document, Unreadable> {
    let (mut parser, mut items) = (Parser::new(text), Document::new());
    let (mut anchors, mut open) = (HashMap::new(), Vec::<usize>::new());
    loop {
        let (event, line) = parser.next()?;
        let parent = open.last().copied();
        let index = match event {
            Event::StreamEnd => return Ok(items),
            Event::DocumentStart if !items.is_empty() => {
                return Err(Unreadable::SecondDocument(line));
            }
            Event::DocumentStart | Event::Other => continue,
            Event::End => {
                open.pop();
                continue;
            }
            Event::Alias(name) => *anchors.get(&name).ok_or_else(|| {
                Unreadable::Syntax(line, "found an alias without an anchor".to_owned())
            })?,
            Event::Item(shape, tag, anchor) => {
                let index = items.len();
                anchors.extend(anchor.map(|name| (name, index)));
                if !matches!(shape, Shape::Scalar { .. }) {
                    open.push(index);
                }
                items.push(Item { shape, tag, line });
                index
            }
        };
        if open.len() > DEPTH_MAX {
            return Err(Unreadable::TooDeep(line));
        }
        if let Some(Shape::List(all) | Shape::Map(all)) = parent.map(|it| &mut items[it].shape) {
            all.push(index);
        }
    }
}

enum Event {
    DocumentStart,
    /// A scalar, or the start of a collection, with its tag and its anchor.
    Item(Shape, Option<String>, Option<String>),
    Alias(String),
    /// The end of a collection.
    End,
    StreamEnd,
    Other,
}

/// Owns libyaml's parser, which points to itself and to the text.
struct Parser<'a> {
    raw: *mut unsafe_yaml::yaml_parser_t,
    text: &'a str,
}

impl<'a> Parser<'a> {
    fn new(text: &'a str) -> Self {
        let raw = Box::into_raw(Box::<unsafe_yaml::yaml_parser_t>::new_uninit()).cast();
        // SAFETY: `raw` is valid for writes, does not move, and is dropped before `text`.
        unsafe {
            assert!(unsafe_yaml::yaml_parser_initialize(raw).ok, "initialization only allocates");
            unsafe_yaml::yaml_parser_set_input_string(raw, text.as_ptr(), text.len() as u64);
        }
        Self { raw, text }
    }

    /// Returns the next event and its line number.
    fn next(&mut self) -> Result<(Event, usize), Unreadable> {
        let mut event = MaybeUninit::uninit();
        // SAFETY: the parser is initialized, and a successful call initializes the event.
        unsafe {
            if !unsafe_yaml::yaml_parser_parse(self.raw, event.as_mut_ptr()).ok {
                return Err(self.syntax_error());
            }
            let found = (copied(event.assume_init_ref()), line(event.assume_init_ref().start_mark));
            unsafe_yaml::yaml_event_delete(event.as_mut_ptr());
            Ok(found)
        }
    }

    fn syntax_error(&self) -> Unreadable {
        // SAFETY: the parser is initialized, and its messages are null or static C strings.
        let (parser, problem, context) = unsafe {
            let parser = &*self.raw;
            (parser, string(parser.problem.cast()), string(parser.context.cast()))
        };
        let problem = problem.unwrap_or_default();
        if parser.error == unsafe_yaml::YAML_READER_ERROR {
            let before =
                self.text.bytes().take(usize::try_from(parser.problem_offset).unwrap_or(0));
            return Unreadable::Syntax(1 + before.filter(|it| *it == b'\n').count(), problem);
        }
        let begin = line(parser.context_mark);
        let context = context.map_or_default(|it| format!(" ({it} from line {begin})"));
        Unreadable::Syntax(line(parser.problem_mark), problem + &context)
    }
}

impl Drop for Parser<'_> {
    fn drop(&mut self) {
        // SAFETY: `new` has allocated and initialized the parser, and nothing uses it after this.
        unsafe {
            unsafe_yaml::yaml_parser_delete(self.raw);
            drop(Box::from_raw(self.raw));
        }
    }
}

/// # Safety
///
/// The event must come from the parser, and must not have been deleted.
unsafe fn copied(event: &unsafe_yaml::yaml_event_t) -> Event {
    // SAFETY: the type says which field of the union is set. Its strings end with a null byte.
    unsafe {
        match event.type_ {
            unsafe_yaml::YAML_SCALAR_EVENT => {
                let it = event.data.scalar;
                let length = usize::try_from(it.length).unwrap_or(0);
                let text = String::from_utf8_lossy(std::slice::from_raw_parts(it.value, length));
                let is_plain = it.style == unsafe_yaml::YAML_PLAIN_SCALAR_STYLE;
                let shape = Shape::Scalar { text: text.into_owned(), is_plain };
                Event::Item(shape, string(it.tag), string(it.anchor))
            }
            unsafe_yaml::YAML_SEQUENCE_START_EVENT => {
                let it = event.data.sequence_start;
                Event::Item(Shape::List(Vec::new()), string(it.tag), string(it.anchor))
            }
            unsafe_yaml::YAML_MAPPING_START_EVENT => {
                let it = event.data.mapping_start;
                Event::Item(Shape::Map(Vec::new()), string(it.tag), string(it.anchor))
            }
            unsafe_yaml::YAML_ALIAS_EVENT => {
                Event::Alias(string(event.data.alias.anchor).unwrap_or_default())
            }
            unsafe_yaml::YAML_SEQUENCE_END_EVENT | unsafe_yaml::YAML_MAPPING_END_EVENT => {
                Event::End
            }
            unsafe_yaml::YAML_DOCUMENT_START_EVENT => Event::DocumentStart,
            unsafe_yaml::YAML_STREAM_END_EVENT => Event::StreamEnd,
            _ => Event::Other,
        }
    }
}

/// # Safety
///
/// The pointer must be null, or point to a C string.
unsafe fn string(pointer: *const u8) -> Option<String> {
    // SAFETY: see above.
    (!pointer.is_null()).then(|| unsafe { CStr::from_ptr(pointer.cast()) }.to_string_lossy().into())
}

fn line(mark: unsafe_yaml::yaml_mark_t) -> usize {
    usize::try_from(mark.line).map_or(0, |it| it + 1)
}
