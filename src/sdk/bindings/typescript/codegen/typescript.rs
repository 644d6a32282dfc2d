//! Generates the types and the class `Messenger` that applications see.

use anyhow::{Context as _, Result, bail};
use heck::ToLowerCamelCase as _;

use crate::api::{Api, Definition, ERROR, Field, Method, Shape, Type, Variant};

const HEADER: &str = "// Generated from src/sdk/bindings/facade. Do not edit.\n\n";

/// The types that have no struct or enum in the facade.
const BASIC_TYPES: &str = "\
/** A duration. */
export type Milliseconds = number;

/** A function that returns the user's token. */
export type Tokens = () => string | Promise<string>;
";

/// Whether the application passes a value in or gets it back. Inputs may have a wider type, such as
/// a read-only array.
#[derive(Clone, Copy)]
enum Direction {
    Input,
    Output,
}

/// The name and the content of each file in `../generated`.
///
/// # Errors
///
/// Fails if the facade has no struct `Options`, or if a constructor does not take `folder` first
/// and `options` last.
pub fn typescript(api: &Api) -> Result<[(&'static str, String); 3]> {
    Ok([
        ("types.ts", format!("{HEADER}{}", types(api))),
        ("messenger.ts", format!("{HEADER}{}", messenger(api)?)),
        ("options.ts", format!("{HEADER}{}", option_names(api)?)),
    ])
}

fn option_names(api: &Api) -> Result<String> {
    let options = api.definitions.iter().find(|definition| definition.name == "Options");
    let fields = options.context("the facade has no struct Options")?.fields();
    let names = Vec::from_iter(fields.into_iter().map(Field::js_name));
    Ok(format!("export const OPTION_NAMES = {names:?};\n"))
}

fn types(api: &Api) -> String {
    let mut code = BASIC_TYPES.to_owned();
    for definition in &api.definitions {
        let direction =
            if api.is_output(&definition.name) { Direction::Output } else { Direction::Input };
        code += &format!("\n{}{}\n", comment(&definition.doc), declaration(definition, direction));
    }
    code
}

/// Generates the TypeScript declaration of a struct or an enum; the crate's documentation lists the
/// mappings.
fn declaration(definition: &Definition, direction: Direction) -> String {
    let name = &definition.name;
    match &definition.shape {
        Shape::Record(fields) => {
            format!("export interface {name} {}", block(&properties(fields, direction)))
        }

        Shape::Strings(variants) => format!("export type {name} ={};", names_of(variants)),

        // The error itself is a class, in `../error.ts`.
        Shape::Tagged(variants) if name == ERROR => {
            format!("export type ErrorType ={};", names_of(variants))
        }
        Shape::Tagged(variants) if definition.fields().is_empty() => {
            let members = format!("{}type:{};\n", getters(definition), names_of(variants));
            format!("export interface {name} {}", block(&members))
        }

        Shape::Tagged(variants) => {
            let alternatives = variants.iter().map(|variant| {
                let fields = properties(&variant.fields, direction);
                let members = format!("type: {:?};\n{fields}{}", variant.name, getters(definition));
                alternative(&variant.doc, &block(&members))
            });
            format!("export type {name} ={};", String::from_iter(alternatives))
        }

        Shape::OneOf(fields) => {
            let alternatives = fields.iter().map(|chosen| {
                let mut members = property(chosen, direction);
                for other in fields.iter().filter(|other| other.name != chosen.name) {
                    members += &format!("{}?: never;\n", other.js_name());
                }
                alternative(&chosen.doc, &block(&members))
            });
            format!("export type {name} ={};", String::from_iter(alternatives))
        }
    }
}

/// The union of the names of `variants`.
fn names_of(variants: &[Variant]) -> String {
    let quoted = |variant: &Variant| alternative(&variant.doc, &format!("{:?}", variant.name));
    variants.iter().map(quoted).collect()
}

/// One member of a union, on lines of its own.
fn alternative(doc: &[String], ty: &str) -> String {
    format!("\n{}", indent(&format!("{}| {ty}", comment(doc))).trim_end())
}

fn properties(fields: &[Field], direction: Direction) -> String {
    fields.iter().map(|field| comment(&field.doc) + &property(field, direction)).collect()
}

fn property(field: &Field, direction: Direction) -> String {
    format!("{};\n", typed_name(field, direction))
}

/// The properties that hold the results of an enum's methods.
fn getters(definition: &Definition) -> String {
    let getter = |method: &Method| {
        let ty = type_name(&method.output, Direction::Output);
        format!("{}{}: {ty};\n", comment(&method.doc), method.js_name())
    };
    definition.methods.iter().map(getter).collect()
}

/// Generates the class `Messenger`, whose methods forward their calls to the worker.
fn messenger(api: &Api) -> Result<String> {
    let mut members = vec![
        "readonly #worker: Remote;\n".to_owned(),
        format!("private constructor(worker: Remote) {}\n", block("this.#worker = worker;")),
    ];

    for method in &api.constructors {
        members.push(constructor(method)?);
    }
    for method in &api.methods {
        members.push(if method.can_fail { remote_call(method, None) } else { delegate(method) });
    }
    for (record, method) in api.record_methods() {
        let receiver = Field {
            name: record.to_owned(),
            doc: Vec::new(),
            ty: Type::Named(record.to_owned()),
            default: None,
        };
        members.push(remote_call(method, Some(&receiver)));
    }

    let class = block(&members.join("\n"));
    Ok(format!("{}\n{}export class Messenger {class}\n", imports(api, &class), comment(&api.doc)))
}

/// Generates the imports of `class`. The compiler refuses unused imports, so only the types that
/// occur in its code are imported.
fn imports(api: &Api, class: &str) -> String {
    let code = class.lines().filter(|line| !line.trim_start().starts_with(['/', '*']));
    let words = Vec::from_iter(code.flat_map(|line| line.split(|c: char| !c.is_alphanumeric())));
    let defined = api.definitions.iter().map(|definition| definition.name.as_str());
    let used = Vec::from_iter(defined.chain(["Milliseconds"]).filter(|name| words.contains(name)));

    format!(
        "import {{ Remote }} from \"../remote.js\";\nimport type {{ {} }} from \"./types.js\";\n",
        used.join(", ")
    )
}

/// Generates a static method that opens a messenger. The worker's JavaScript opens the folder and
/// applies some options itself, so `Remote.start` gets `folder` and `options` apart from the other
/// arguments.
fn constructor(method: &Method) -> Result<String> {
    let name = method.js_name();
    let parameters = Vec::from_iter(method.parameters.iter().map(parameter)).join(", ");
    let arguments = Vec::from_iter(method.parameters.iter().map(argument));
    let arguments = Vec::from_iter(arguments.iter().map(String::as_str));
    let ["folder", others @ .., "options"] = &arguments[..] else {
        bail!("the constructor {name} must take `folder` first and `options` last");
    };

    let start = format!("Remote.start({name:?}, folder, [{}], options)", others.join(", "));
    let signature = format!("static async {name}({parameters}): Promise<Messenger>");
    Ok(member(method, &signature, &format!("new Messenger(await {start})")))
}

fn remote_call(method: &Method, receiver: Option<&Field>) -> String {
    let name = method.js_name();
    let fields = || receiver.into_iter().chain(&method.parameters);
    let parameters = Vec::from_iter(fields().map(parameter)).join(", ");
    let arguments = Vec::from_iter(fields().map(argument)).join(", ");
    let output = type_name(&method.output, Direction::Output);
    let signature = format!("{name}({parameters}): Promise<{output}>");
    member(method, &signature, &format!("this.#worker.call({name:?}, [{arguments}])"))
}

/// Generates a method that cannot fail. Such a method must also work after the worker has ended, so
/// it delegates to a hand-written member of `Remote`.
fn delegate(method: &Method) -> String {
    let name = method.js_name();
    let output = type_name(&method.output, Direction::Output);
    if method.is_async {
        member(method, &format!("{name}(): Promise<{output}>"), &format!("this.#worker.{name}()"))
    } else {
        member(method, &format!("get {name}(): {output}"), &format!("this.#worker.{name}"))
    }
}

fn member(method: &Method, signature: &str, result: &str) -> String {
    format!("{}{signature} {}\n", comment(&method.doc), block(&format!("return {result};")))
}

/// Generates the declaration of a parameter. Unlike in the facade, `body` may also be a string,
/// which [`argument`] encodes as UTF-8.
fn parameter(field: &Field) -> String {
    let declaration = typed_name(field, Direction::Input);
    match field.name.as_str() {
        "body" => format!("{declaration} | string"),
        _ => declaration,
    }
}

fn argument(field: &Field) -> String {
    match field.name.as_str() {
        "body" => r#"typeof body === "string" ? new TextEncoder().encode(body) : body"#.to_owned(),
        _ => field.js_name(),
    }
}

fn typed_name(field: &Field, direction: Direction) -> String {
    let name = field.js_name();
    match &field.ty {
        Type::Optional(inner) => format!("{name}?: {}", type_name(inner, direction)),
        ty if field.default.is_some() => format!("{name}?: {}", type_name(ty, direction)),
        ty => format!("{name}: {}", type_name(ty, direction)),
    }
}

fn type_name(ty: &Type, direction: Direction) -> String {
    match (ty, direction) {
        (Type::Unit, _) => "void".to_owned(),
        (Type::Bool, _) => "boolean".to_owned(),
        (Type::Number, _) => "number".to_owned(),
        (Type::String, _) => "string".to_owned(),
        (Type::Duration, _) => "Milliseconds".to_owned(),
        (Type::Time, _) => "Date".to_owned(),
        (Type::Bytes, Direction::Input) => "Uint8Array".to_owned(),
        // `fetch` and Web Crypto take only bytes that are not in a shared buffer.
        (Type::Bytes, Direction::Output) => "Uint8Array<ArrayBuffer>".to_owned(),
        (Type::List(element), Direction::Input) => {
            format!("readonly {}[]", type_name(element, direction))
        }
        (Type::List(element), Direction::Output) => format!("{}[]", type_name(element, direction)),
        (Type::Optional(inner), _) => format!("{} | undefined", type_name(inner, direction)),
        (Type::Named(name), _) => name.clone(),
    }
}

fn comment(doc: &[String]) -> String {
    let lines = Vec::from_iter(doc.iter().map(|line| camel_case_names(line)));
    match &lines[..] {
        [] => String::new(),
        [line] => format!("/** {line} */\n"),
        _ => {
            let starred =
                lines.iter().map(|line| format!(" * {line}").trim_end().to_owned() + "\n");
            format!("/**\n{} */\n", String::from_iter(starred))
        }
    }
}

/// Turns `add_device` into `addDevice` between backticks.
fn camel_case_names(line: &str) -> String {
    let parts = line.split('`').enumerate().map(|(index, part)| {
        let is_code = index % 2 == 1;
        if is_code && part.contains('_') { part.to_lower_camel_case() } else { part.to_owned() }
    });
    Vec::from_iter(parts).join("`")
}

fn block(code: &str) -> String {
    format!("{{\n{}}}", indent(code))
}

fn indent(code: &str) -> String {
    code.lines().map(|line| format!("  {line}").trim_end().to_owned() + "\n").collect()
}
