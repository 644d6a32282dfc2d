//! The client of a bucket with the API of S3, as Amazon, Google, Cloudflare and MinIO have it.
//!
//! It uses only what all of them take: `Content-MD5` as the checksum, parts of equal size, and one
//! request for each deletion.

use std::{env, sync::Arc, time::Duration};

use async_trait::async_trait;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use http_body_util::BodyExt as _;
use hyper::{
    Method, StatusCode, Uri,
    header::{self, HeaderValue},
};
use md5::{Digest as _, Md5};
use object_store::{
    ClientConfigKey, ClientOptions, ObjectStore, RetryConfig,
    aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, AwsAuthorizer, AwsCredentialProvider},
    client::{
        HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse,
        HttpService, ReqwestConnector,
    },
};

/// The errors with the status 400 or 409 after which the same request may succeed.
const TRANSIENT_CODES: [&str; 5] = [
    "RequestTimeout",
    "IncompleteBody",
    "BadDigest",
    "XAmzContentSHA256Mismatch",
    "OperationAborted",
];

/// No message quotes a value, which may be a secret.
#[derive(Debug, thiserror::Error)]
pub enum BucketError {
    #[error("the variable {variable} {problem}")]
    Variable { variable: String, problem: &'static str },
    #[error("the name of a bucket has only letters, digits, dots, hyphens and underscores")]
    Name,
    #[error(transparent)]
    Store(#[from] object_store::Error),
}

pub(crate) struct Bucket {
    pub(crate) store: Arc<dyn ObjectStore>,
    /// The same store, with timeouts that are long enough to send it the parts of a file.
    pub(crate) uploads: Arc<dyn ObjectStore>,
}

impl Bucket {
    /// Opens a bucket with the settings in the environment's `AWS_…` variables.
    pub(crate) fn open(name: &str) -> Result<Self, BucketError> {
        if !is_plain(name) {
            return Err(BucketError::Name);
        }

        // This fails if the process already has a crypto provider. The HTTP client then uses that
        // one.
        let _ = oncekey_http::crypto_provider().install_default();
        let variables = env::vars_os().filter_map(|(name, value)| {
            Some((name.into_string().ok()?, value.into_string().ok()?))
        });
        let builder = configure(variables)?.with_bucket_name(name);

        let credentials = Arc::clone(builder.clone().build()?.credentials());
        let region = builder.get_config_value(&Key::Region).unwrap_or_else(|| "us-east-1".into());
        let builder = builder.with_credentials(Arc::clone(&credentials));
        let builder = builder.with_http_connector(Signer { credentials, region });

        // By default, the client gives up after ten retries, which may take only a few seconds.
        let retry_for = |minutes: u64| RetryConfig {
            retry_timeout: Duration::from_secs(minutes * 60),
            max_retries: usize::MAX,
            ..RetryConfig::default()
        };

        // A download fails if the bucket is silent, not if it is slow.
        let store = builder.clone().with_retry(retry_for(3));
        let store = store.with_config(Key::Client(ClientConfigKey::ReadTimeout), "30s");
        let store = store.with_config(Key::Client(ClientConfigKey::Timeout), "24h");

        // The client does not see how far an upload has got. But the kernel does, and the client
        // has it close a connection on which the bucket takes no bytes for 30 seconds. This timeout
        // is for a bucket that takes a whole part and never answers. S3 accepts a signature for 15
        // minutes.
        let uploads = builder.with_retry(retry_for(14));
        let uploads = uploads.with_config(Key::Client(ClientConfigKey::Timeout), "12m");
        Ok(Self { store: Arc::new(store.build()?), uploads: Arc::new(uploads.build()?) })
    }
}

/// Checks the `variables`, because the library panics on a value that fits into no URL or header.
fn configure(
    variables: impl Iterator<Item = (String, String)>,
) -> Result<AmazonS3Builder, BucketError> {
    // The default of five seconds includes the DNS lookup, which takes that long if one name server
    // is down.
    let builder = AmazonS3Builder::new().with_disable_bulk_delete(true);
    let mut builder = builder.with_config(Key::Client(ClientConfigKey::ConnectTimeout), "25s");

    let mut unencrypted = None;
    for (variable, value) in variables.filter(|(name, _)| name.starts_with("AWS_")) {
        let Ok(key) = variable.to_ascii_lowercase().parse() else { continue };
        let invalid = |problem| BucketError::Variable { variable: variable.clone(), problem };

        // A secret from a file often ends with a line break, and templates leave variables empty.
        let mut value = value.trim_start_matches('\u{feff}').trim().to_owned();
        match key {
            _ if value.is_empty() => continue,
            _ if value.contains(char::is_control)
                && key != Key::Client(ClientConfigKey::ProxyCaCertificate) =>
            {
                return Err(invalid("has a line break or another control character inside"));
            }
            Key::Endpoint | Key::S3Endpoint => {
                value = endpoint(&value)
                    .ok_or_else(|| invalid("is no URL such as https://host:port"))?;
                unencrypted = unencrypted.or(value.starts_with("http:").then(|| variable.clone()));
            }
            Key::Region | Key::DefaultRegion if !is_plain(&value) => {
                return Err(invalid("is no region such as us-east-1"));
            }
            Key::AccessKeyId | Key::SecretAccessKey | Key::Token if !value.is_ascii() => {
                return Err(invalid("has a character that is not ASCII, perhaps an invisible one"));
            }
            _ => {}
        }
        builder = builder.with_config(key, value);
    }

    let allows_http = builder.get_config_value(&Key::Client(ClientConfigKey::AllowHttp));
    match unencrypted {
        Some(variable) if !allows_http.as_deref().is_some_and(is_true) => {
            let problem = "begins with http://; use https://, or set AWS_ALLOW_HTTP=true";
            Err(BucketError::Variable { variable, problem })
        }
        Some(_) | None => Ok(builder),
    }
}

/// Returns the URL of an endpoint. Providers often give only the host, which means HTTPS.
fn endpoint(text: &str) -> Option<String> {
    let text = if text.contains("://") { text.to_owned() } else { format!("https://{text}") };
    let url = reqwest::Url::parse(&text).ok()?;
    let has_extras = url.authority().contains('@') || url.query().or(url.fragment()).is_some();
    let is_usable = matches!(url.scheme(), "http" | "https") && url.as_str().parse::<Uri>().is_ok();
    (is_usable && !has_extras).then(|| url.as_str().trim_end_matches('/').to_owned())
}

/// Reads a switch as the library does.
fn is_true(value: &str) -> bool {
    ["1", "true", "on", "yes", "y"].contains(&value.to_ascii_lowercase().as_str())
}

fn is_plain(name: &str) -> bool {
    name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

/// Adds `Content-MD5` to uploads, which a bucket with Object Lock requires. The library has only
/// the headers `x-amz-checksum-…`, which not all providers take.
#[derive(Clone, Debug)]
struct Signer {
    credentials: AwsCredentialProvider,
    region: String,
}

impl Signer {
    /// Adds the checksum, and signs the request again, because the signature must cover it.
    async fn add_checksum(&self, request: HttpRequest) -> Result<HttpRequest, HttpError> {
        let failed = |error| HttpError::new(HttpErrorKind::Unknown, error);
        let (mut head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();

        let checksum = HeaderValue::try_from(STANDARD.encode(Md5::digest(&body)));
        head.headers
            .extend(checksum.map(|value| (header::HeaderName::from_static("content-md5"), value)));
        head.headers.remove(header::AUTHORIZATION);

        let mut request = HttpRequest::from_parts(head, body.into());
        let credential = self.credentials.get_credential().await.map_err(failed)?;
        let authorizer = AwsAuthorizer::new(&credential, "s3", &self.region);
        authorizer.try_authorize(&mut request, None).map_err(failed)?;
        Ok(request)
    }
}

impl HttpConnector for Signer {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let http = ReqwestConnector::default().connect(options)?;
        Ok(HttpClient::new(Connection { http, signer: self.clone() }))
    }
}

#[derive(Debug)]
struct Connection {
    http: HttpClient,
    signer: Signer,
}

#[async_trait]
impl HttpService for Connection {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        // The sessions of S3 Express have credentials of their own, and take no MD5.
        let has = |name| request.headers().contains_key(name);
        if request.method() == Method::PUT && has("authorization") && !has("x-amz-s3session-token")
        {
            request = self.signer.add_checksum(request).await?;
        }

        // The library retries such a failure for minutes, and its log does not have the cause.
        let host = request.uri().authority().map(ToString::to_string);
        let response = self.http.execute(request).await.inspect_err(|error| {
            let cause = anyhow::Chain::new(error).last().map(ToString::to_string);
            tracing::warn!(host, cause, "a request to the bucket has failed");
        })?;
        if !response.status().is_client_error() {
            return Ok(response);
        }

        // Keep only the code and the message of an error. Its other fields may repeat our token.
        let (mut head, body) = response.into_parts();
        let body = body.bytes().await?;
        let xml = String::from_utf8_lossy(&body);
        let code = element(&xml, "Code");
        if TRANSIENT_CODES.contains(&code) {
            // The library retries after this status.
            head.status = StatusCode::REQUEST_TIMEOUT;
        }
        let summary = format!("{code} {}", element(&xml, "Message"));
        Ok(HttpResponse::from_parts(head, summary.into()))
    }
}

/// The text of the first element with this `name`, or nothing.
fn element<'a>(xml: &'a str, name: &str) -> &'a str {
    let rest = xml.split_once(&format!("<{name}>")).map_or("", |(_, rest)| rest);
    rest.split_once('<').map_or("", |(text, _)| text)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value_of(variable: &str, value: &str) -> Result<Option<String>, String> {
        let builder = configure([(variable.to_owned(), value.to_owned())].into_iter());
        let key = variable.to_lowercase().parse().unwrap();
        builder.map(|builder| builder.get_config_value(&key)).map_err(|error| error.to_string())
    }

    #[test]
    fn variables_work_as_people_set_them() {
        let https = Some("https://storage.example:9000");
        for (variable, value, expected) in [
            ("AWS_SECRET_ACCESS_KEY", "\u{feff}hunter2\r\n", Some("hunter2")),
            ("AWS_SESSION_TOKEN", "", None),
            ("AWS_ENDPOINT", "storage.example:9000", https),
            ("AWS_ENDPOINT_URL_S3", "HTTPS://storage.example:9000/\n", https),
        ] {
            assert_eq!(value_of(variable, value).unwrap().as_deref(), expected, "{variable}");
        }
    }

    #[test]
    fn an_unusable_variable_is_named_and_not_quoted() {
        for (variable, value) in [
            ("AWS_ACCESS_KEY_ID", "hunter2\nhunter2"),
            ("AWS_SESSION_TOKEN", "hunter2\u{200b}"),
            ("AWS_REGION", "hunter2 east"),
            ("AWS_ENDPOINT", "hunter2 storage"),
            ("AWS_ENDPOINT", "https://me:hunter2@storage.example"),
            ("AWS_ENDPOINT", "s3://hunter2"),
            ("AWS_ENDPOINT", "http://hunter2"),
        ] {
            let error = value_of(variable, value).unwrap_err();
            assert!(error.contains(variable) && !error.contains("hunter2"), "{error}");
        }
    }
}
