//! The OpenAPI 3.1 description of the interface. `tests/interop/scripts/schemathesis.sh` checks a
//! running node against it.
//!
//! `docs/reference/openapi.json` is a copy. Regenerate it with
//! `UPDATE_EXPECT=1 cargo test -p oncekey-server --lib is_current`.

use std::collections::{BTreeMap, BTreeSet};

use oncekey_api::{
    Code::{self, *},
    Problem, cluster,
    event::{EVENT_STREAM, Event},
    header, path, user,
};
use oncekey_types::{
    AnyDeviceId, BackupId, Epoch, HashRange, IdempotencyKey, LogIndex, ShardId, TimestampMs, UserId,
};
use serde_json::{Value, json};
use utoipa::{
    PartialSchema as _, ToSchema,
    openapi::{
        Components, Content, HttpMethod, Info, KnownFormat, ObjectBuilder, OpenApiBuilder,
        PathsBuilder, Ref, RefOr, Required, Response, ResponseBuilder, Schema, SchemaFormat, Type,
        header::HeaderBuilder,
        path::{OperationBuilder, Parameter, ParameterBuilder, ParameterIn, PathItem},
        request_body::RequestBodyBuilder,
        schema::ComponentsBuilder,
        security::{
            ApiKey, ApiKeyValue, HttpAuthScheme, HttpBuilder, SecurityRequirement, SecurityScheme,
        },
        tag::Tag,
    },
};

use crate::{
    auth::{Access, RequiredAuth},
    http::query::QueryParams,
    routes::{
        operations::{OPERATIONS, Operation, Reply, Schemas},
        portable,
    },
};

const CLIENTS: &str = "clients";
const OPERATORS: &str = "operators";

const ALLOW_STALE: &str = "\
Accept the reply of a single replica while there is no quorum. It has `as_of`, and may show devices that were removed.";

const DESCRIPTION: &str = "\
A backend needs four operations: `publish_keys`, `count_keys`, `fetch` and `remove`. \
Binary values are base64url without padding, and user names in paths are percent-encoded. A request with an unknown \
field is refused, but responses may gain fields. Errors are problem documents (RFC 9457) with a stable `code`. \
Operations for clients are served on the public listener, those for operators on the admin listener. \
The admin listener also serves `diagnosis`, `erase`, `remove` and `status`. \
If this node requires no authentication for an operation, its first security requirement is empty.";

const EVENTS: &str = "\
Server-sent events, with the schemas `PoolLow`, `SignedPreKeyDue` and `DeviceListChanged`. The name of each is its \
`event`, and its data is its `data`, as one line of JSON. A new stream first sends every event that currently applies. \
Events may be repeated; ignore those with an unknown name.";

/// All bearer credentials share one scheme, because a generated Java client can set only one.
const BEARER: &str = "\
Each operation names the roles that may call it. `backend` is a key from `oncekey token backend`, with the right for it. \
`user` is a JWT of the \
operator's account system, which acts for a device only if `auth.devices` allows that. `support` and `erase` are JWTs with \
the scope in `auth.support_scope` or `auth.erase_scope`.";

const IDEMPOTENCY_KEY: &str = "\
A new random value for each request, and the same one for its retries.";

/// Example bodies, by the name of their schema.
const EXAMPLES: &str = include_str!("examples.json");

const OCTET_STREAM: &str = "application/octet-stream";

const BODY_CODES: &[Code] =
    &[MalformedJson, RequestTimeout, BodyTooLarge, UnsupportedMediaType, InvalidBody];
const CLIENT_CODES: &[Code] =
    &[MalformedQuery, TooManyRequests, Internal, Overloaded, ShuttingDown, Timeout];
const TOKEN_CODES: &[Code] =
    &[TokenMissing, TokenInvalid, TokenExpired, TokenKeysUnavailable, MalformedHeader];
const SIGNATURE_CODES: &[Code] =
    &[RequestSignatureMissing, RequestSignatureInvalid, RequestSignatureExpired, MalformedHeader];

const TOKEN: &str = "token";
const ACCESS_KEY: &str = "access_key";
const OPERATOR_CERTIFICATE: &str = "operator_certificate";
/// The three headers of a signature (RFC 9421). OpenAPI has no scheme for it, so each is described
/// as a key in a header.
const SIGNATURE: [(&str, &str, &str); 3] = [
    ("content_digest", header::CONTENT_DIGEST, "The SHA-256 of the body (RFC 9530)."),
    (
        "signature_input",
        header::SIGNATURE_INPUT,
        "The signature's components and validity period (RFC 9421). It covers the method, the authority, the \
         path, the query and the digest, with the tag `oncekey`.",
    ),
    ("signature", header::SIGNATURE, "The signature, by the device's authentication key."),
];

/// Builds the OpenAPI document. `required` says which callers this node authenticates.
pub(crate) fn document(required: RequiredAuth) -> Value {
    let mut info = Info::new("Oncekey", "1");
    info.description = Some(DESCRIPTION.to_owned());
    let tags = [(CLIENTS, "Operations for clients."), (OPERATORS, "Operations for operators.")];
    let tags = tags.map(|(name, description)| {
        let mut tag = Tag::new(name);
        tag.description = Some(description.to_owned());
        tag
    });

    let paths = OPERATIONS.iter().fold(PathsBuilder::new(), |paths, operation| {
        let item = PathItem::new(operation.method.clone(), described(operation, required));
        paths.path(path(operation), item)
    });

    let document = OpenApiBuilder::new()
        .info(info)
        .tags(Some(tags))
        .paths(paths)
        .components(Some(components()))
        .build();
    portable::rewrite(json!(document))
}

/// Collects the schemas of all bodies, and describes the security schemes.
fn components() -> Components {
    let mut schemas = vec![(Problem::name().into_owned(), Problem::schema())];
    Problem::schemas(&mut schemas);
    schemas.push((<Event as ToSchema>::name().into_owned(), Event::schema()));
    Event::schemas(&mut schemas);
    for operation in OPERATIONS {
        let reply = match operation.reply {
            Reply::Json(reply) | Reply::Routed(reply) => Some(reply),
            _ => None,
        };
        schemas.extend(operation.request.into_iter().chain(reply).flat_map(|body| body()));
    }
    // A schema was added once for every type that refers to it. The map removes the duplicates.
    let schemas: BTreeMap<_, _> = schemas.into_iter().collect();

    let bearer = HttpBuilder::new().scheme(HttpAuthScheme::Bearer).description(Some(BEARER));
    let operator = "An operator's client certificate. Only the admin listener takes it.";
    let operator = SecurityScheme::MutualTls {
        description: Some(operator.into()),
        deprecated: None,
        extensions: None,
    };
    let access_key = ApiKeyValue::with_description(
        header::ACCESS_KEY,
        "The access key of the user in the path: 16 bytes in base64url. Send no other credentials with it.",
    );

    let components = ComponentsBuilder::new()
        .schemas_from_iter(schemas)
        .security_scheme(TOKEN, SecurityScheme::Http(bearer.build()))
        .security_scheme(ACCESS_KEY, SecurityScheme::ApiKey(ApiKey::Header(access_key)))
        .security_scheme(OPERATOR_CERTIFICATE, operator);
    let signature = SIGNATURE.into_iter();
    let components = signature.fold(components, |components, (name, field, description)| {
        let key = ApiKeyValue::with_description(field, description);
        components.security_scheme(name, SecurityScheme::ApiKey(ApiKey::Header(key)))
    });
    components.build()
}

/// Describes one operation: its authentication, parameters, request body and responses.
fn described(operation: &Operation, required: RequiredAuth) -> OperationBuilder {
    let is_for_operators = operation.is_for_operators();
    let tag = if is_for_operators { OPERATORS } else { CLIENTS };
    let is_required = if is_for_operators { required.operators } else { required.clients };

    let (mut securities, mut auth_codes) = authentication(operation.access);
    if operation.takes_access_key {
        securities.push(SecurityRequirement::new(ACCESS_KEY, [""; 0]));
        auth_codes.push(AccessKeyInvalid);
    }
    if operation.is_on_both_listeners() {
        auth_codes.push(CertificateRequired);
    }
    if !is_required && !securities.is_empty() {
        // In OpenAPI, an empty requirement means that the operation needs no credentials.
        securities.insert(0, SecurityRequirement::default());
    }

    let body = match operation.path {
        path::RESTORE_RECORDS => Some((OCTET_STREAM, bytes())),
        _ => operation.request.map(|body| ("application/json", json(body))),
    };
    let request = body.map(|(media_type, content)| {
        RequestBodyBuilder::new()
            .content(media_type, content)
            .required(Some(Required::True))
            .build()
    });

    let (status, reply) = success(&operation.reply);
    let described = OperationBuilder::new()
        .operation_id(Some(operation.name))
        .summary(Some(operation.summary))
        .tag(tag)
        .parameters(Some(parameters(operation)))
        .securities(Some(securities))
        .request_body(request)
        .response(status, reply);

    let problems = problems(operation, &auth_codes).into_iter();
    problems.fold(described, |described, (status, codes)| {
        let codes: Vec<_> = codes.iter().map(|code| format!("`{code}`")).collect();
        let schema = Content::new(Some(Ref::from_schema_name(Problem::name())));
        let response = ResponseBuilder::new().description(codes.join(", "));
        described.response(status.to_string(), response.content(header::PROBLEM_JSON, schema))
    })
}

/// Returns the alternative credentials that `access` accepts, and the error codes with which
/// authentication can fail.
fn authentication(access: Access) -> (Vec<SecurityRequirement>, Vec<Code>) {
    let none = SecurityRequirement::default;
    let token = |other: SecurityRequirement| other.add(TOKEN, ["user"]);
    let backend = || none().add(TOKEN, ["backend"]);
    let operator = || none().add(OPERATOR_CERTIFICATE, [""; 0]);
    let support = || none().add(TOKEN, ["support"]);
    let erase = || none().add(TOKEN, ["erase"]);
    let signed = |other| {
        SIGNATURE.iter().fold(other, |all: SecurityRequirement, (name, ..)| all.add(*name, [""; 0]))
    };

    // Any operation that reads a token can fail with `ScopeMissing`, because a token with the
    // support or erase scope is refused everywhere except where that scope is asked for.
    let token_codes = &[TOKEN_CODES, &[ScopeMissing]].concat()[..];

    match access {
        Access::OpenOnAdmin | Access::OpenRateLimited | Access::OpenUnlimited => (vec![], vec![]),
        Access::Operator => (vec![operator()], vec![CertificateRequired]),
        Access::Support => (vec![backend(), support(), operator()], token_codes.into()),
        Access::Erase => (vec![backend(), erase(), operator()], token_codes.into()),
        Access::Fetch | Access::ReadUser => (vec![backend(), token(none())], token_codes.into()),
        Access::Keys => (
            vec![backend(), token(none()), signed(none()), signed(token(none()))],
            [token_codes, SIGNATURE_CODES, &[UserMismatch]].concat(),
        ),
        Access::DeviceList => {
            (vec![token(none())], [token_codes, SIGNATURE_CODES, &[UserMismatch]].concat())
        }
        Access::Device | Access::Events => (
            vec![signed(none()), token(none())],
            [token_codes, SIGNATURE_CODES, &[UserMismatch]].concat(),
        ),
        Access::Report => (
            vec![backend(), signed(none()), token(none())],
            [token_codes, SIGNATURE_CODES, &[UserMismatch]].concat(),
        ),
        Access::Remove => (
            vec![backend(), signed(none()), token(none()), erase(), operator()],
            [token_codes, SIGNATURE_CODES, &[UserMismatch]].concat(),
        ),
    }
}

/// The name and the schema of a query parameter that has only one value, from the constant
/// `name=value`.
fn fixed_parameter(query: &'static str) -> (&'static str, RefOr<Schema>) {
    let (name, value) = query.split_once('=').unwrap_or_default();
    (name, ObjectBuilder::new().schema_type(Type::String).enum_values(Some([value])).into())
}

/// The values of the parameter `list` of a count.
fn listing_schema() -> RefOr<Schema> {
    use oncekey_api::keys::{LIST_IDS, LIST_REUSABLE_KEYS};

    let both = [LIST_IDS, LIST_REUSABLE_KEYS].join(",");
    let reversed = [LIST_REUSABLE_KEYS, LIST_IDS].join(",");
    let values = [LIST_IDS, LIST_REUSABLE_KEYS, &both, &reversed];
    ObjectBuilder::new().schema_type(Type::String).enum_values(Some(values)).into()
}

/// Describes a JSON body by a reference to its schema, with an example if there is one.
fn json(body: Schemas) -> Content {
    let name = body().into_iter().next().map(|(name, _)| name);
    let examples: Value = serde_json::from_str(EXAMPLES).unwrap_or_default();
    let mut content = Content::new(name.as_ref().map(Ref::from_schema_name));
    content.example = name.and_then(|name| examples.get(name).cloned());
    content
}

/// Returns the path in OpenAPI's syntax, which lacks the `*` of axum's wildcards.
fn path(operation: &Operation) -> String {
    operation.path.replace("{*", "{")
}

/// Describes the parameters in an operation's path, query and headers.
fn parameters(operation: &Operation) -> Vec<Parameter> {
    let parameter = |name, location, required, schema| {
        let parameter = ParameterBuilder::new().name(name).parameter_in(location);
        parameter.required(required).schema(Some(schema)).build()
    };

    let tile = ObjectBuilder::new().schema_type(Type::String).into();
    let hash = |min: u64| {
        let max = HashRange::ALL.end - 1 + min;
        ObjectBuilder::new().schema_type(Type::Integer).minimum(Some(min)).maximum(Some(max)).into()
    };
    let ids: [(&str, RefOr<Schema>); 7] = [
        ("user", UserId::schema()),
        ("device", AnyDeviceId::schema()),
        ("from", hash(0)),
        ("to", hash(1)),
        ("backup", BackupId::schema()),
        ("epoch", Epoch::schema()),
        ("tile", tile),
    ];
    let path = path(operation);
    let ids = ids.into_iter().filter(|(id, _)| path.contains(&format!("{{{id}}}")));
    let mut parameters: Vec<_> = ids
        .map(|(name, schema)| parameter(name, ParameterIn::Path, Required::True, schema))
        .collect();

    let stale = || fixed_parameter(oncekey_api::path::ALLOW_STALE);
    let (required, query) = match operation.query {
        QueryParams::None | QueryParams::Any => (Required::False, vec![]),
        QueryParams::Device => {
            (Required::True, vec![("user", UserId::schema()), ("device", AnyDeviceId::schema())])
        }
        QueryParams::Time => (Required::True, vec![("time", TimestampMs::schema())]),
        QueryParams::Count => (Required::False, vec![("list", listing_schema()), stale()]),
        QueryParams::Stale => (Required::False, vec![stale()]),
        QueryParams::State => (Required::False, vec![fixed_parameter(cluster::WITH_STATE)]),
        QueryParams::Erasure => {
            let time = (user::ERASURE_TIME, TimestampMs::schema());
            (Required::False, vec![time, fixed_parameter(user::REFUSE_UNKNOWN)])
        }
        QueryParams::Diagnosis => (Required::False, vec![("sender", UserId::schema()), stale()]),
    };
    for (name, schema) in query {
        let mut parameter = parameter(name, ParameterIn::Query, required.clone(), schema);
        parameter.description = (name == stale().0).then(|| ALLOW_STALE.to_owned());
        parameters.push(parameter);
    }

    if let Some(required) = idempotency_key(operation) {
        let name = header::IDEMPOTENCY_KEY;
        let mut key = parameter(name, ParameterIn::Header, required, IdempotencyKey::schema());
        key.description = Some(IDEMPOTENCY_KEY.to_owned());
        parameters.push(key);
    }

    if matches!(operation.access, Access::Fetch | Access::ReadUser) {
        // This is not the schema of `UserId`, whose limits apply only after percent-decoding.
        let schema = ObjectBuilder::new().schema_type(Type::String).into();
        let name = header::ON_BEHALF_OF;
        let mut user = parameter(name, ParameterIn::Header, Required::False, schema);
        user.description = Some(
            "The user on whose behalf a backend makes the request, percent-encoded.".to_owned(),
        );
        parameters.push(user);

        let name = header::ON_BEHALF_OF_DEVICE;
        let mut device =
            parameter(name, ParameterIn::Header, Required::False, AnyDeviceId::schema());
        device.description = Some(
            "The device of that user, percent-encoded. It then has its own limits and idempotency keys."
                .to_owned(),
        );
        parameters.push(device);
    }
    parameters
}

/// Whether the operation takes an idempotency key, and whether every caller must send one.
fn idempotency_key(operation: &Operation) -> Option<Required> {
    match operation.access {
        Access::Fetch => Some(Required::True),
        Access::Erase => Some(Required::False),
        _ => None,
    }
}

/// Returns the status and the description of a successful response.
fn success(reply: &Reply) -> (&'static str, Response) {
    let response = ResponseBuilder::new().description("The request succeeded.");
    match reply {
        Reply::Routed(body) => {
            ("200", routed(response.content("application/json", json(*body))).build())
        }
        Reply::Json(body) => ("200", response.content("application/json", json(*body)).build()),
        Reply::RoutedEmpty => ("204", routed(response).build()),
        Reply::Empty => ("204", response.build()),
        Reply::Other(media_type) => ("200", other(response, media_type).build()),
    }
}

/// Adds content that no Rust type describes.
fn other(response: ResponseBuilder, media_type: &str) -> ResponseBuilder {
    let of_type = |name| Content::new(Some(ObjectBuilder::new().schema_type(name)));
    match media_type {
        EVENT_STREAM => response.description(EVENTS).content(media_type, of_type(Type::String)),
        OCTET_STREAM => response.content(media_type, bytes()),
        "application/json" => response.content(media_type, of_type(Type::Object)),
        _ if media_type.starts_with("text/") => response.content(media_type, of_type(Type::String)),
        // Generators refuse content of other types.
        _ => response.description(format!("`{media_type}`")),
    }
}

fn bytes() -> Content {
    let binary = SchemaFormat::KnownFormat(KnownFormat::Binary);
    Content::new(Some(ObjectBuilder::new().schema_type(Type::String).format(Some(binary))))
}

/// Adds the headers that say where the answer comes from.
fn routed(response: ResponseBuilder) -> ResponseBuilder {
    let leader = ObjectBuilder::new().schema_type(Type::String).into();
    [
        (header::EPOCH, Epoch::schema(), "It is higher after a restore from a backup."),
        (header::SHARD, ShardId::schema(), "The shard that answered."),
        (header::LEADER, leader, "Public address of the shard's leader, if known."),
        (header::INDEX, LogIndex::schema(), "Log index of the commit, if there was one."),
    ]
    .into_iter()
    .fold(response, |response, (name, schema, description)| {
        let header = HeaderBuilder::new().schema(Some(schema)).description(Some(description));
        response.header(name, header.build())
    })
}

/// Lists the error codes that the operation can return, grouped by HTTP status.
fn problems(operation: &Operation, auth_codes: &[Code]) -> BTreeMap<u16, BTreeSet<&'static str>> {
    let mut codes = [&operation.codes.concat(), auth_codes].concat();
    if operation.path.contains('{') {
        codes.push(MalformedPath);
    }
    if operation.request.is_some() {
        codes.extend(BODY_CODES);
    }
    if matches!(operation.reply, Reply::Routed(_) | Reply::RoutedEmpty) {
        codes.push(NoQuorum);
    }
    if idempotency_key(operation) == Some(Required::True) {
        codes.extend([IdempotencyKeyMissing, MalformedHeader]);
    }

    if operation.is_for_operators() {
        codes.extend([Internal, CrossSiteRequest]);
        if operation.query != QueryParams::Any {
            codes.push(MalformedQuery);
        }
        if operation.method == HttpMethod::Post {
            codes.push(UnsupportedMediaType);
        }
    } else if operation.access != Access::OpenUnlimited {
        codes.extend(CLIENT_CODES);
    }

    let mut problems = BTreeMap::<_, BTreeSet<_>>::new();
    for code in codes {
        problems.entry(code.status()).or_default().insert(code.as_str());
    }
    problems
}

#[cfg(test)]
mod tests {
    use std::{fs, path::Path};

    use super::*;

    fn described() -> Value {
        document(RequiredAuth { clients: true, operators: true })
    }

    #[test]
    fn the_description_in_docs_is_current() {
        expect_test::expect_file!["../../../../docs/reference/openapi.json"]
            .assert_eq(&format!("{:#}\n", described()));
    }

    #[test]
    fn every_event_is_described_and_no_rust_item_is_named() {
        let described = described();
        let schemas = described["components"]["schemas"].as_object().unwrap();
        for event in Event::NAMES {
            let is_event = |schema: &Value| schema["properties"]["event"]["enum"][0] == event;
            let (name, _) = schemas.iter().find(|(_, schema)| is_event(schema)).unwrap();
            assert!(EVENTS.contains(name), "{name}");
        }
        assert!(
            !["crate::", "oncekey_types::", "[`"]
                .iter()
                .any(|fragment| described.to_string().contains(fragment))
        );
    }

    /// All objects in `value`, at any depth.
    fn objects(value: &Value) -> Vec<&Value> {
        match value {
            Value::Object(fields) => fields.values().flat_map(objects).chain([value]).collect(),
            Value::Array(items) => items.iter().flat_map(objects).collect(),
            _ => Vec::new(),
        }
    }

    #[test]
    fn the_description_has_nothing_that_breaks_generated_clients() {
        let described = described();
        for schema in objects(&described) {
            if schema["type"] == "integer" || schema["type"][0] == "integer" {
                assert_eq!(schema["format"], "int64", "{schema}");
                assert!(schema.get("maximum").is_none_or(Value::is_i64), "{schema}");
            }
            if let Some(choices) = schema["oneOf"].as_array() {
                let types = choices.iter().filter(|choice| choice["type"] != "null");
                assert_eq!(types.count(), 1, "{schema}");
            }
        }
        for keyword in ["x-oai-", "prefixItems", "anyOf"] {
            assert!(!described.to_string().contains(keyword), "{keyword}");
        }

        // Only the name of an event is fixed.
        for schema in objects(&described["components"]["schemas"]) {
            assert!(schema["pattern"].is_null() && schema["enum"][1].is_null(), "{schema}");
        }
        let schemes = objects(&described["components"]["securitySchemes"]);
        assert_eq!(schemes.iter().filter(|scheme| scheme["scheme"] == "bearer").count(), 1);
    }

    #[test]
    fn no_two_types_have_the_same_name() {
        let replies = OPERATIONS.iter().filter_map(|operation| match operation.reply {
            Reply::Json(schemas) | Reply::Routed(schemas) => Some(schemas),
            _ => None,
        });
        let requests = OPERATIONS.iter().filter_map(|operation| operation.request);
        let described = components().schemas;
        for (name, schema) in requests.chain(replies).flat_map(|schemas| schemas()) {
            assert!(described[&name] == schema, "rename one {name} with `schema(as = …)`");
        }
    }

    #[test]
    fn the_reference_page_lists_exactly_the_endpoints() {
        let page =
            Path::new(env!("CARGO_MANIFEST_DIR")).join("../../../docs/reference/http-api.md");
        let page = fs::read_to_string(page).unwrap();
        let (endpoints, _) = page.split_once("## Generate a client").unwrap();
        let rows = endpoints.lines().filter_map(|line| line.strip_prefix("| `")?.split_once("` |"));
        let listed: BTreeSet<_> =
            rows.flat_map(|(cell, _)| cell.split("`, `")).map(str::to_owned).collect();

        let mut served = BTreeSet::new();
        for (path, item) in described()["paths"].as_object().unwrap() {
            let methods = item.as_object().unwrap().keys();
            served.extend(methods.map(|method| format!("{} {path}", method.to_uppercase())));
        }
        assert_eq!(listed, served);
    }

    /// Except for those of builds with failpoints.
    #[test]
    fn every_path_is_described() {
        let paths = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../core/api/path.rs");
        let source = fs::read_to_string(paths).unwrap();
        let described = described();
        let constants = source.lines().filter_map(|line| {
            let (_, path) = line.strip_prefix("pub const ")?.split_once(" = \"")?;
            let path = path.strip_suffix("\";")?.replace("{*", "{");
            (path.starts_with('/') && !path.starts_with(path::FAILPOINTS)).then_some(path)
        });
        let mut found = 0;
        for path in constants {
            assert!(described["paths"][&path].is_object(), "operations.rs lacks {path}");
            found += 1;
        }
        assert_eq!(found, described["paths"].as_object().unwrap().len());
    }

    #[test]
    fn every_referenced_schema_exists_and_only_replies_allow_other_fields() {
        let described = described();
        let text = described.to_string();
        let references: BTreeSet<_> = text
            .split("\"$ref\":\"#")
            .skip(1)
            .map(|rest| rest.split('"').next().unwrap())
            .collect();
        assert!(references.len() > 20, "{references:?}");
        for reference in references {
            assert!(described.pointer(reference).is_some(), "{reference}");
        }
        let replies = OPERATIONS.iter().filter_map(|operation| match operation.reply {
            Reply::Json(schemas) | Reply::Routed(schemas) => Some(schemas()),
            _ => None,
        });
        let in_replies: BTreeSet<_> = replies.flatten().map(|(name, _)| name).collect();
        let requests = OPERATIONS.iter().filter_map(|operation| Some(operation.request?()));
        for name in requests.flatten().map(|(name, _)| name).chain(in_replies.clone()) {
            let schema = &described["components"]["schemas"][&name];
            let is_closed = schema["type"] == "object" && !in_replies.contains(&name);
            assert_eq!(schema["additionalProperties"] == false, is_closed, "{name}: {schema}");
        }
    }

    #[test]
    fn every_error_code_and_credential_is_described() {
        let described = described();
        let text = described["paths"].to_string();
        for code in Code::ALL {
            let is_of_no_operation = code == &MethodNotAllowed;
            assert_eq!(text.contains(&format!("`{code}`")), !is_of_no_operation, "{code}");
        }
        let schemes = &described["components"]["securitySchemes"];
        for (path, item) in described["paths"].as_object().unwrap() {
            for (method, operation) in item.as_object().unwrap() {
                let ways = operation["security"].as_array().unwrap();
                let is_refused = operation["responses"].get("401").is_some()
                    || operation["responses"].to_string().contains("certificate_required");
                assert_eq!(!ways.is_empty(), is_refused, "{method} {path}");
                for credential in ways.iter().flat_map(|way| way.as_object().unwrap().keys()) {
                    assert!(schemes[credential].is_object(), "{method} {path}: {credential}");
                }
            }
        }
    }
}
