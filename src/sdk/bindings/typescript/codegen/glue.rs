//! Generates the Rust that converts the facade's types to and from JavaScript, and calls its
//! methods by name.

use proc_macro2::{Ident, TokenStream};
use quote::{format_ident, quote};

use crate::api::{Api, Definition, Field, Method, Shape, Type, Variant};

/// The code that `../wasm/glue.rs` includes.
pub fn glue(api: &Api) -> String {
    let outputs = api.definitions.iter().filter(|definition| api.is_output(&definition.name));
    let to_js = outputs.map(to_js);
    let from_js = api.definitions.iter().map(from_js);
    let dispatch = dispatch(api);
    quote!(#(#to_js)* #(#from_js)* #dispatch).to_string()
}

/// Generates the functions `construct` and `call`, which look up a constructor or a method by its
/// JavaScript name. Methods of `Messenger` that cannot fail are left out, because they are exported
/// by hand.
fn dispatch(api: &Api) -> TokenStream {
    let constructors = api.constructors.iter().map(|constructor| {
        let js_name = constructor.js_name();
        let call = call(constructor);
        quote!(#js_name => facade::Messenger::#call,)
    });

    let arm = |receiver: TokenStream, method: &Method| {
        let js_name = method.js_name();
        let call = call(method);
        quote!(#js_name => Ok(#receiver.#call?.to_js()),)
    };
    let fallible_methods = api.methods.iter().filter(|method| method.can_fail);
    let methods = fallible_methods.map(|method| arm(quote!(messenger), method));
    let record_methods = api.record_methods().map(|(record, method)| {
        let js_name = heck::AsLowerCamelCase(record).to_string();
        let record = ident(record);
        arm(quote!(next_argument::<facade::#record>(arguments, #js_name)?), method)
    });

    quote! {
        pub(crate) async fn construct(name: &str, arguments: &Array) -> Result<facade::Messenger, OncekeyError> {
            match name { #(#constructors)* _ => Err(unknown_method(name)) }
        }

        pub(crate) async fn call(
            messenger: &facade::Messenger,
            name: &str,
            arguments: &Array,
        ) -> Result<JsValue, OncekeyError> {
            match name { #(#methods)* #(#record_methods)* _ => Err(unknown_method(name)) }
        }
    }
}

/// A call of `method`, without its receiver.
fn call(method: &Method) -> TokenStream {
    let name = ident(&method.name);
    let parameters = method.parameters.iter().map(Field::js_name);
    let call = quote!(#name(#(next_argument(arguments, #parameters)?),*));
    if method.is_async { quote!(#call.await) } else { call }
}

/// Generates the implementation of `ToJs` for a type.
fn to_js(definition: &Definition) -> TokenStream {
    let body = match &definition.shape {
        Shape::Record(fields) => {
            let js_names = fields.iter().map(Field::js_name);
            let names = fields.iter().map(|field| ident(&field.name));
            quote!(object(&[#((#js_names, self.#names.to_js())),*]))
        }
        Shape::Strings(variants) => {
            let js_names = variants.iter().map(|variant| &variant.name);
            let names = variants.iter().map(|variant| ident(&variant.name));
            quote!(JsValue::from(match self { #(Self::#names => #js_names,)* }))
        }
        Shape::Tagged(variants) => {
            let arms = variants.iter().map(|variant| tagged_to_js(variant, &definition.methods));
            quote!(match self { #(#arms)* })
        }
        Shape::OneOf(fields) => {
            let js_names = fields.iter().map(Field::js_name);
            let names = fields.iter().map(|field| ident(&field.name));
            quote!(match self { #(Self::#names(value) => object(&[(#js_names, value.to_js())]),)* })
        }
    };

    let name = ident(&definition.name);
    quote!(impl ToJs for facade::#name { fn to_js(&self) -> JsValue { #body } })
}

fn tagged_to_js(variant: &Variant, methods: &[Method]) -> TokenStream {
    let tag = &variant.name;
    let name = ident(tag);
    let fields = Vec::from_iter(variant.fields.iter().map(|field| ident(&field.name)));
    let js_fields = variant.fields.iter().map(Field::js_name);
    let getters = methods.iter().map(|method| ident(&method.name));
    let js_getters = methods.iter().map(Method::js_name);

    quote! {
        Self::#name { #(#fields),* } => object(&[
            ("type", JsValue::from(#tag)),
            #((#js_fields, #fields.to_js()),)*
            #((#js_getters, self.#getters().to_js()),)*
        ]),
    }
}

/// Generates the implementation of `FromJs` for a type.
fn from_js(definition: &Definition) -> TokenStream {
    let body = match &definition.shape {
        Shape::Record(fields) => {
            let fields = fields.iter().map(read_field);
            quote!(Some(Self { #(#fields),* }))
        }
        Shape::Strings(variants) => choose_variant(&quote!(value.as_string()?), variants),
        Shape::Tagged(variants) => {
            choose_variant(&quote!(field::<String>(&value, "type")?), variants)
        }
        Shape::OneOf(fields) => {
            let js_names = fields.iter().map(Field::js_name);
            let names = fields.iter().map(|field| ident(&field.name));
            quote!(exactly_one([#(field::<Option<_>>(&value, #js_names)?.map(Self::#names)),*]))
        }
    };

    let name = ident(&definition.name);
    quote!(impl FromJs for facade::#name { fn from_js(value: JsValue) -> Option<Self> { #body } })
}

/// Reads the variant whose name is the string `tag`.
fn choose_variant(tag: &TokenStream, variants: &[Variant]) -> TokenStream {
    let arms = variants.iter().map(|variant| {
        let js_name = &variant.name;
        let name = ident(js_name);
        let fields = variant.fields.iter().map(read_field);
        quote!(#js_name => Some(Self::#name { #(#fields),* }),)
    });
    quote!(match #tag.as_str() { #(#arms)* _ => None })
}

fn read_field(field: &Field) -> TokenStream {
    let name = ident(&field.name);
    let js_name = field.js_name();
    match (&field.ty, &field.default) {
        (Type::Optional(_), _) | (_, None) => quote!(#name: field(&value, #js_name)?),
        (_, Some(default)) => {
            quote!(#name: field::<Option<_>>(&value, #js_name)?.unwrap_or(#default))
        }
    }
}

fn ident(name: &str) -> Ident {
    format_ident!("{name}")
}
