//! Rewrites the OpenAPI description for readers and generators of clients that know nothing of
//! Rust.
//!
//! utoipa derives schemas from our types and their doc comments. The comments contain links to Rust
//! items, and some schemas are valid but too advanced for code generators.
//! `tests/interop/scripts/generated_clients` tests the result with real generators.

use serde_json::{Map, Value, json};

/// The source text of the modules whose constants are linked from doc comments. We replace such a
/// link by the constant's value, and Rust has no other way to look up a constant by its name.
const CONSTANTS: [&str; 3] = [
    include_str!("../../../core/api/path.rs"),
    include_str!("../../../core/api/cluster.rs"),
    include_str!("../../../core/types/limits.rs"),
];

pub(super) fn rewrite(mut document: Value) -> Value {
    let original = document.clone();
    visit(&mut document, &original);

    if let Some(Value::Object(schemas)) = document.pointer_mut("/components/schemas") {
        variants_as_schemas(schemas);
        schemas.values_mut().filter_map(Value::as_object_mut).for_each(allow_additions);
    }

    // The order of keys would otherwise depend on the features of serde_json.
    document.sort_all_objects();
    document
}

/// Rewrites `value` and everything nested in it. References are resolved in the original
/// `document`.
fn visit(value: &mut Value, document: &Value) {
    match value {
        Value::Array(values) => values.iter_mut().for_each(|value| visit(value, document)),
        Value::Object(object) => {
            if let Some(Value::String(text)) = object.get_mut("description") {
                *text = without_links(text);
            }
            tuple_as_array(object);
            integer_as_int64(object);
            if let Some(Value::Array(parts)) = object.get_mut("allOf") {
                parts.iter_mut().for_each(|part| flattened_enum_as_object(part, document));
            }
            object.values_mut().for_each(|value| visit(value, document));
        }
        _ => {}
    }
}

/// Removes each `oneOf` schema (a Rust enum with data), and adds a separate schema for each of its
/// variants that has a title. The code that generators make of `oneOf` needs an extra library in
/// Go, and refuses new variants.
fn variants_as_schemas(schemas: &mut Map<String, Value>) {
    let enums = schemas.values().filter_map(|schema| schema["oneOf"].as_array());
    let with_title =
        |variant: &Value| Some((variant["title"].as_str()?.to_owned(), variant.clone()));

    let mut variants = enums.flatten().filter_map(with_title).collect();
    schemas.retain(|_, schema| schema.get("oneOf").is_none());
    schemas.append(&mut variants);
}

/// Lets a generated client read a reply to which a later version has added a value or a field.
fn allow_additions(schema: &mut Map<String, Value>) {
    schema.remove("pattern");

    if let Some(Value::Array(values)) = schema.remove("enum") {
        let names: Vec<_> = values.iter().filter_map(Value::as_str).collect();
        let meaning = schema.get("description").and_then(Value::as_str).unwrap_or_default();
        let description = format!("{meaning} This version knows `{}`.", names.join("`, `"));
        schema.insert("description".to_owned(), description.trim_start().into());
        schema.insert("examples".to_owned(), values.into());
    }

    // This is the default of JSON Schema, but clients for Go and Java assume the opposite.
    if schema.contains_key("properties") || schema.contains_key("allOf") {
        schema.entry("additionalProperties").or_insert(true.into());
    }
}

/// Gives every integer 64 bits. Generators have only signed types, and take 32 bits by default.
fn integer_as_int64(schema: &mut Map<String, Value>) {
    let is_integer = |kind: &Value| kind == "integer" || kind[0] == "integer";
    if !schema.get("type").is_some_and(is_integer) {
        return;
    }
    schema.insert("format".to_owned(), "int64".into());

    // The bound becomes a literal in generated code, so it must fit the type.
    if schema.get("maximum").is_some_and(|maximum| !maximum.is_i64()) {
        schema.remove("maximum");
    }
}

/// Replaces each link to a Rust item by its name, or by its value if it is a constant.
fn without_links(mut text: &str) -> String {
    let mut plain = String::new();
    while let Some((before, link)) = text.split_once("[`")
        && let Some((name, after)) = link.split_once("`]")
    {
        plain += &format!("{before}`{}`", constant(name).unwrap_or(name));
        let target = after.strip_prefix('(').and_then(|target| target.split_once(')'));
        text = target.map_or(after, |(_, rest)| rest);
    }
    plain + text
}

/// Looks up the value of the constant `name` in [`CONSTANTS`].
fn constant(name: &str) -> Option<&'static str> {
    let declaration = format!("pub const {name}: ");
    let (_, rest) = CONSTANTS.iter().find_map(|source| source.split_once(&declaration))?;
    let (value, _) = rest.split_once('=')?.1.split_once(';')?;
    Some(value.trim().trim_matches('"'))
}

/// Describes a tuple of one type as an array of a fixed length, without `prefixItems`.
fn tuple_as_array(schema: &mut Map<String, Value>) {
    if let Some(Value::Array(items)) = schema.get("prefixItems").cloned()
        && let Some(first) = items.first()
        && items.iter().all(|item| item == first)
    {
        schema.remove("prefixItems");
        schema.insert("items".to_owned(), first.clone());
        schema.insert("minItems".to_owned(), items.len().into());
        schema.insert("maxItems".to_owned(), items.len().into());
    }
}

/// Describes an enum that is flattened into a struct as one optional field for each variant.
/// Generators cannot combine `allOf` with `oneOf`.
fn flattened_enum_as_object(part: &mut Value, document: &Value) {
    let pointer = part["$ref"].as_str().and_then(|reference| reference.strip_prefix('#'));
    let schema = pointer.and_then(|pointer| document.pointer(pointer));
    let Some(variants) = schema.and_then(|schema| schema["oneOf"].as_array()) else { return };

    let fields = variants.iter().filter_map(|variant| variant["properties"].as_object());
    let properties: Map<_, _> = fields.flat_map(Map::clone).collect();
    let description = "Exactly one of these fields is present.";
    *part = json!({"type": "object", "description": description, "properties": properties});
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_link_becomes_a_name_or_the_value_of_a_constant() {
        let text = "[`USER`](crate::path::USER) takes [`UPLOAD_MAX`](limits::UPLOAD_MAX), as [`Fetch`] (above).";
        assert_eq!(without_links(text), "`/v1/users/{user}` takes `200`, as `Fetch` (above).");
    }
}
