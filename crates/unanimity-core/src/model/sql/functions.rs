//! Tells the functions that have no effects from all others, which may notify, lock or write.

use super::writes::{MODIFIERS, at};
use super::{Kind, Token};

/// Words that may precede an opening parenthesis: keywords, type names and pure functions.
const PURE_WORDS: &[&str] = &[
    "abs",
    "age",
    "all",
    "and",
    "any",
    "array",
    "array_agg",
    "array_length",
    "array_position",
    "array_to_string",
    "as",
    "avg",
    "between",
    "bit",
    "bool_and",
    "bool_or",
    "btrim",
    "by",
    "cardinality",
    "case",
    "cast",
    "ceil",
    "ceiling",
    "char",
    "char_length",
    "character",
    "coalesce",
    "concat",
    "concat_ws",
    "count",
    "current_setting",
    "date",
    "date_part",
    "date_trunc",
    "decimal",
    "dense_rank",
    "distinct",
    "div",
    "else",
    "encode",
    "except",
    "exists",
    "exp",
    "extract",
    "filter",
    "first_value",
    "float",
    "floor",
    "format",
    "from",
    "generate_series",
    "greatest",
    "hashtext",
    "having",
    "ilike",
    "in",
    "initcap",
    "intersect",
    "interval",
    "is",
    "join",
    "json_agg",
    "json_array_length",
    "json_build_object",
    "jsonb_agg",
    "jsonb_array_elements",
    "jsonb_array_elements_text",
    "jsonb_array_length",
    "jsonb_build_array",
    "jsonb_build_object",
    "jsonb_each",
    "jsonb_each_text",
    "jsonb_extract_path_text",
    "jsonb_object_keys",
    "jsonb_set",
    "jsonb_typeof",
    "lag",
    "last_value",
    "lead",
    "least",
    "left",
    "length",
    "like",
    "limit",
    "ln",
    "log",
    "lower",
    "lpad",
    "ltrim",
    "make_date",
    "make_interval",
    "max",
    "md5",
    "min",
    "mod",
    "not",
    "now",
    "nullif",
    "numeric",
    "octet_length",
    "offset",
    "on",
    "or",
    "over",
    "overlay",
    "position",
    "power",
    "rank",
    "regexp_match",
    "regexp_replace",
    "repeat",
    "replace",
    "reverse",
    "right",
    "round",
    "row",
    "row_number",
    "row_to_json",
    "rpad",
    "rtrim",
    "select",
    "set",
    "sets",
    "sign",
    "some",
    "split_part",
    "sqrt",
    "stddev",
    "string_agg",
    "string_to_array",
    "strpos",
    "substr",
    "substring",
    "sum",
    "then",
    "time",
    "timestamp",
    "timestamptz",
    "to_char",
    "to_date",
    "to_json",
    "to_jsonb",
    "to_number",
    "to_timestamp",
    "trim",
    "trunc",
    "union",
    "unnest",
    "upper",
    "using",
    "values",
    "varchar",
    "when",
    "where",
    "width_bucket",
    "with",
];

/// Further words that store none of their arguments, although some have other effects.
const WORDS_THAT_STORE_NOTHING: &[&str] = &[
    "array_append",
    "array_cat",
    "array_remove",
    "bin_to_uuid",
    "binary",
    "clock_timestamp",
    "conflict",
    "convert",
    "curdate",
    "current_timestamp",
    "currval",
    "date_add",
    "date_format",
    "date_sub",
    "datediff",
    "datetime",
    "decode",
    "from_unixtime",
    "gen_random_uuid",
    "group_concat",
    "hex",
    "if",
    "ifnull",
    "insert",
    "json_array",
    "json_build_array",
    "json_contains",
    "json_extract",
    "json_merge_patch",
    "json_object",
    "json_remove",
    "json_set",
    "json_unquote",
    "jsonb_insert",
    "jsonb_strip_nulls",
    "last_insert_id",
    "lastval",
    "lateral",
    "materialized",
    "nextval",
    "pg_advisory_xact_lock",
    "pg_advisory_xact_lock_shared",
    "plainto_tsquery",
    "rand",
    "random",
    "returning",
    "setweight",
    "sha2",
    "sha256",
    "statement_timestamp",
    "timezone",
    "to_regclass",
    "to_tsquery",
    "to_tsvector",
    "unhex",
    "unix_timestamp",
    "utc_timestamp",
    "uuid",
    "uuid_generate_v4",
    "uuid_to_bin",
    "uuidv4",
    "uuidv7",
    "value",
    "vec_fromtext",
];

/// Whether a statement calls a function that may store data in some table.
pub(super) fn may_store_through_a_call(all: &[Token<'_>]) -> bool {
    let is_name = |token: Token<'_>| matches!(token.kind, Kind::Word | Kind::QuotedName);
    (0..all.len()).filter(|index| is_name(all[*index])).any(|index| {
        if !at(all, index + 1).is(&["("]) {
            return false;
        }
        let mut start = index;
        while start > 1 && all[start - 1].is(&["."]) {
            start -= 2;
        }
        // The parentheses after a table, an alias or a type have no arguments.
        let before = start.checked_sub(1).map_or(Token::EDGE, |before| all[before]);
        let is_alias = before.is(&[")"]) && !is_before_expression(&all[..start]);
        let is_table = before.is(&["insert", "replace", "as", "::"]) || before.is(MODIFIERS);
        let mut rest = all[index..].iter().skip_while(|token| !token.is(&[")"])).skip(1);
        let is_common_table = before.is(&["with", "recursive", ","])
            && rest.next().is_some_and(|token| token.is(&["as"]))
            && rest.next().is_some_and(|token| token.is(&["(", "materialized", "not"]));
        let word = all[index].text.to_ascii_lowercase();
        let is_built_in = (start == index || all[start].is(&["pg_catalog"]))
            && [PURE_WORDS, WORDS_THAT_STORE_NOTHING].iter().any(|it| it.contains(&word.as_str()));
        !(is_alias || is_table || is_common_table || is_built_in)
    })
}

/// Whether these tokens end with `DISTINCT ON (...)` or `OPERATOR(...)`.
fn is_before_expression(all: &[Token<'_>]) -> bool {
    let mut depth = 0;
    let opening = all.iter().rposition(|token| {
        depth += i32::from(token.is(&[")"])) - i32::from(token.is(&["("]));
        depth == 0
    });
    match &all[..opening.unwrap_or_default()] {
        [.., first, second] if first.is(&["distinct"]) && second.is(&["on"]) => true,
        before => before.last().is_some_and(|word| word.is(&["operator"])),
    }
}

/// Checks each name that precedes an opening parenthesis.
pub fn calls_only_pure_functions(tokens: &[Token<'_>]) -> bool {
    tokens.windows(2).enumerate().all(|(index, pair)| {
        let is_alias = index > 0 && tokens[index - 1].is(&["as"]);
        match pair[0].kind {
            _ if !pair[1].is(&["("]) || is_alias => true,
            Kind::Word => PURE_WORDS.binary_search(&&*pair[0].text.to_ascii_lowercase()).is_ok(),
            kind => kind != Kind::QuotedName,
        }
    })
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_words_are_sorted_for_the_binary_search() {
        assert!(super::PURE_WORDS.is_sorted());
    }
}
