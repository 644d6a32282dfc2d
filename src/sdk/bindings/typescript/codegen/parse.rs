//! Reads the public items from the source files of the facade.

use std::{fs, path::PathBuf};

use anyhow::{Context as _, Result, bail};
use quote::ToTokens as _;
use syn::{
    Attribute, Expr, ExprLit, Fields, FnArg, GenericArgument, ImplItem, ImplItemFn, Item, ItemEnum,
    ItemStruct, Lit, Meta, MetaNameValue, PathArguments, ReturnType, Token, Visibility,
    punctuated::Punctuated,
};

use crate::api::{Api, Definition, Doc, Field, Method, Shape, Type, Variant};

/// The folder of the facade.
pub const FACADE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../facade");

const MESSENGER: &str = "Messenger";

/// Parses the source files in [`FACADE`].
///
/// # Errors
///
/// Fails if a file cannot be read or parsed, or if a public item has a type or a shape that has no
/// mapping to TypeScript.
pub fn parse_facade() -> Result<Api> {
    let items = read_items()?;

    let mut messenger_doc = Doc::new();
    let mut definitions = Vec::new();
    for item in &items {
        match item {
            Item::Struct(object) if object.ident == MESSENGER => messenger_doc = doc(&object.attrs),
            Item::Struct(source) if is_record(source) => definitions.push(record(source, &items)?),
            Item::Enum(source) if is_public(&source.vis) => {
                definitions.push(enumeration(source, &items)?);
            }
            _ => {}
        }
    }

    let (methods, constructors) =
        methods_of(MESSENGER, &items)?.into_iter().partition(|method| method.has_receiver);
    Ok(Api { doc: messenger_doc, constructors, methods, definitions })
}

fn read_items() -> Result<Vec<Item>> {
    let mut files: Vec<PathBuf> = Vec::new();
    for entry in fs::read_dir(FACADE)? {
        files.push(entry?.path());
    }
    files.retain(|file| file.extension().is_some_and(|extension| extension == "rs"));
    files.sort();

    let mut items = Vec::new();
    for file in files {
        let parsed = syn::parse_file(&fs::read_to_string(&file)?)
            .with_context(|| format!("cannot parse {}", file.display()))?;
        items.extend(parsed.items.into_iter().map(unwrap_enum));
    }
    Ok(items)
}

/// Returns the enum inside a macro call such as `with_conversions!`, which declares the enum that
/// it is given. Any other item is returned as it is.
fn unwrap_enum(item: Item) -> Item {
    match &item {
        Item::Macro(call) => call.mac.parse_body().map_or(item, Item::Enum),
        _ => item,
    }
}

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

fn is_record(source: &ItemStruct) -> bool {
    is_public(&source.vis) && matches!(source.fields, Fields::Named(_))
}

fn record(source: &ItemStruct, items: &[Item]) -> Result<Definition> {
    let name = source.ident.to_string();
    let shape = Shape::Record(fields(&source.fields)?);
    Ok(Definition { doc: doc(&source.attrs), shape, methods: methods_of(&name, items)?, name })
}

fn enumeration(source: &ItemEnum, items: &[Item]) -> Result<Definition> {
    let name = source.ident.to_string();
    let methods = methods_of(&name, items)?;

    let sources = &source.variants;
    let shape = if sources.iter().any(|source| matches!(source.fields, Fields::Unnamed(_))) {
        Shape::OneOf(sources.iter().map(wrapped_value).collect::<Result<_>>()?)
    } else if methods.is_empty() && sources.iter().all(|source| source.fields.is_empty()) {
        Shape::Strings(sources.iter().map(variant).collect::<Result<_>>()?)
    } else {
        Shape::Tagged(sources.iter().map(variant).collect::<Result<_>>()?)
    };
    Ok(Definition { name, doc: doc(&source.attrs), shape, methods })
}

fn variant(source: &syn::Variant) -> Result<Variant> {
    let name = source.ident.to_string();
    Ok(Variant { name, doc: doc(&source.attrs), fields: fields(&source.fields)? })
}

fn wrapped_value(source: &syn::Variant) -> Result<Field> {
    let name = source.ident.to_string();
    let [value] = Vec::from_iter(&source.fields)[..] else {
        bail!("the variant {name} must wrap exactly one value, like the others of its enum");
    };
    Ok(Field { name, doc: doc(&source.attrs), ty: type_of(&value.ty)?, default: None })
}

fn fields(sources: &Fields) -> Result<Vec<Field>> {
    let field = |source: &syn::Field| {
        Ok(Field {
            name: source.ident.to_token_stream().to_string(),
            doc: doc(&source.attrs),
            ty: type_of(&source.ty)?,
            default: source.attrs.iter().find_map(default_value),
        })
    };
    sources.iter().map(field).collect()
}

/// The value in `#[cfg_attr(..., uniffi(default = VALUE))]`.
fn default_value(attribute: &Attribute) -> Option<Expr> {
    let parts = attribute.parse_args_with(Punctuated::<Meta, Token![,]>::parse_terminated).ok()?;
    let uniffi = parts.iter().find(|part| part.path().is_ident("uniffi"))?;
    let setting: MetaNameValue = uniffi.require_list().ok()?.parse_args().ok()?;
    setting.path.is_ident("default").then_some(setting.value)
}

/// The public methods of the type `name`.
fn methods_of(name: &str, items: &[Item]) -> Result<Vec<Method>> {
    let mut methods = Vec::new();
    for item in items {
        let Item::Impl(block) = item else { continue };
        if block.self_ty.to_token_stream().to_string() != name {
            continue;
        }

        for member in &block.items {
            if let ImplItem::Fn(function) = member
                && is_public(&function.vis)
            {
                let context = || format!("cannot export {name}::{}", function.sig.ident);
                methods.push(method(function).with_context(context)?);
            }
        }
    }
    Ok(methods)
}

fn method(function: &ImplItemFn) -> Result<Method> {
    let signature = &function.sig;
    let mut parameters = Vec::new();
    for input in &signature.inputs {
        if let FnArg::Typed(parameter) = input {
            let name = parameter.pat.to_token_stream().to_string();
            let ty = type_of(&parameter.ty)?;
            parameters.push(Field { name, doc: Doc::new(), ty, default: None });
        }
    }

    let mut method = Method {
        name: signature.ident.to_string(),
        doc: doc(&function.attrs),
        parameters,
        output: Type::Unit,
        has_receiver: signature.receiver().is_some(),
        is_async: signature.asyncness.is_some(),
        can_fail: false,
    };
    if let ReturnType::Type(_, output) = &signature.output {
        let success = argument_of("Result", output);
        method.can_fail = success.is_some();
        method.output = type_of(success.unwrap_or(output))?;
    }
    Ok(method)
}

fn type_of(source: &syn::Type) -> Result<Type> {
    if let Some(inner) = argument_of("Option", source) {
        return Ok(Type::Optional(Box::new(type_of(inner)?)));
    }
    if let Some(element) = argument_of("Vec", source) {
        if element.to_token_stream().to_string() == "u8" {
            return Ok(Type::Bytes);
        }
        return Ok(Type::List(Box::new(type_of(element)?)));
    }

    let name = source.to_token_stream().to_string();
    Ok(match name.as_str() {
        "()" => Type::Unit,
        "bool" => Type::Bool,
        "u32" => Type::Number,
        "String" => Type::String,
        "Duration" => Type::Duration,
        "SystemTime" => Type::Time,
        _ if name.starts_with(char::is_uppercase) => Type::Named(name),
        _ => bail!("the type {name} has no mapping to TypeScript; add one, or use another type"),
    })
}

/// The `T` in `generic<T, ...>`.
fn argument_of<'a>(generic: &str, source: &'a syn::Type) -> Option<&'a syn::Type> {
    let syn::Type::Path(path) = source else { return None };
    let segment = path.path.segments.last().filter(|segment| segment.ident == generic)?;
    let PathArguments::AngleBracketed(arguments) = &segment.arguments else { return None };
    let GenericArgument::Type(argument) = arguments.args.first()? else { return None };
    Some(argument)
}

fn doc(attributes: &[Attribute]) -> Doc {
    let line = |attribute: &Attribute| match &attribute.meta.require_name_value().ok()?.value {
        Expr::Lit(ExprLit { lit: Lit::Str(line), .. }) => Some(line.value().trim().to_owned()),
        _ => None,
    };
    attributes
        .iter()
        .filter(|attribute| attribute.path().is_ident("doc"))
        .filter_map(line)
        .collect()
}
