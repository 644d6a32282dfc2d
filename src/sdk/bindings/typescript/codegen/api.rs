//! A model of the facade's public types and methods, from which the glue and the TypeScript are
//! generated.

use heck::ToLowerCamelCase as _;

pub(crate) const ERROR: &str = "OncekeyError";

/// What the facade offers to applications.
pub struct Api {
    /// The comment of `Messenger`.
    pub(crate) doc: Doc,
    pub(crate) constructors: Vec<Method>,
    pub(crate) methods: Vec<Method>,
    pub(crate) definitions: Vec<Definition>,
}

/// The lines of a doc comment.
pub(crate) type Doc = Vec<String>;

/// A struct or an enum.
pub(crate) struct Definition {
    pub(crate) name: String,
    pub(crate) doc: Doc,
    pub(crate) shape: Shape,
    pub(crate) methods: Vec<Method>,
}

/// How JavaScript represents a type.
pub(crate) enum Shape {
    /// An object with these fields.
    Record(Vec<Field>),
    /// The name of a variant.
    Strings(Vec<Variant>),
    /// An object with the name of a variant as `type`, and the fields of that variant.
    Tagged(Vec<Variant>),
    /// An object with exactly one of these fields. Each has the name of the variant that wraps it.
    OneOf(Vec<Field>),
}

pub(crate) struct Variant {
    pub(crate) name: String,
    pub(crate) doc: Doc,
    pub(crate) fields: Vec<Field>,
}

/// A field or a parameter.
pub(crate) struct Field {
    pub(crate) name: String,
    pub(crate) doc: Doc,
    pub(crate) ty: Type,
    /// The value in `uniffi(default = ...)`.
    pub(crate) default: Option<syn::Expr>,
}

pub(crate) struct Method {
    pub(crate) name: String,
    pub(crate) doc: Doc,
    pub(crate) parameters: Vec<Field>,
    /// The return type, without its `Result`.
    pub(crate) output: Type,
    pub(crate) has_receiver: bool,
    pub(crate) is_async: bool,
    pub(crate) can_fail: bool,
}

pub(crate) enum Type {
    Unit,
    Bool,
    Number,
    String,
    Bytes,
    Duration,
    Time,
    Optional(Box<Type>),
    List(Box<Type>),
    Named(String),
}

impl Api {
    /// Whether a call can return or throw the type `name`. Other types are only passed in.
    pub(crate) fn is_output(&self, name: &str) -> bool {
        let is_returned = self.methods.iter().any(|method| method.output.mentions(name));
        let mut containers = self.definitions.iter().filter(|outer| outer.contains(name));
        name == ERROR || is_returned || containers.any(|outer| self.is_output(&outer.name))
    }

    /// The methods of structs, each with the name of its struct.
    pub(crate) fn record_methods(&self) -> impl Iterator<Item = (&str, &Method)> {
        self.definitions
            .iter()
            .filter(|definition| matches!(definition.shape, Shape::Record(_)))
            .flat_map(|record| record.methods.iter().map(|method| (record.name.as_str(), method)))
    }
}

impl Definition {
    pub(crate) fn fields(&self) -> Vec<&Field> {
        match &self.shape {
            Shape::Record(fields) | Shape::OneOf(fields) => fields.iter().collect(),
            Shape::Strings(variants) | Shape::Tagged(variants) => {
                variants.iter().flat_map(|variant| &variant.fields).collect()
            }
        }
    }

    fn contains(&self, name: &str) -> bool {
        self.fields().iter().any(|field| field.ty.mentions(name))
    }
}

impl Field {
    pub(crate) fn js_name(&self) -> String {
        self.name.to_lower_camel_case()
    }
}

impl Method {
    pub(crate) fn js_name(&self) -> String {
        match self.name.as_str() {
            // A method of an enum becomes a property in TypeScript, so its name should be a noun.
            "describe" => "description".to_owned(),
            name => name.to_lower_camel_case(),
        }
    }
}

impl Type {
    fn mentions(&self, name: &str) -> bool {
        match self {
            Self::Optional(inner) | Self::List(inner) => inner.mentions(name),
            Self::Named(own_name) => own_name == name,
            _ => false,
        }
    }
}
