//! Tokens of the operator's account system.
//!
//! A source is asked before every attempt, so that a token can be renewed while a call is retried.

use std::{fmt, future::Future, path::PathBuf, pin::Pin, str::FromStr, sync::Arc};

use hyper::header::{HeaderValue, InvalidHeaderValue};
use oncekey_types::{debug_only, limits};
use zeroize::Zeroizing;

use crate::{file, runtime::run_blocking};

/// A bearer token of the operator's account system (`docs/operate/tokens.md`). Parse it from 1 to
/// 28,672 visible ASCII characters. It is erased when dropped, and `Debug` does not show it.
pub struct Token(Zeroizing<String>);

/// Why a [`TokenSource`] has no token.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum TokenError {
    /// The token is empty, is too long, or has characters other than visible ASCII.
    #[error("the token is malformed")]
    Form,
    /// A [`TokenFile`] cannot be read.
    #[error("the token cannot be read from {path}: {reason}", path = file::name(path))]
    File {
        /// Where the token was expected.
        path: PathBuf,
        /// Why it cannot be read.
        reason: String,
    },
    /// The application's own source has failed, for this reason.
    #[error("{0}")]
    Source(String),
    /// The application's own source has taken more than half of the call's remaining time.
    #[error("the source of tokens has not answered in time")]
    Timeout,
}

/// A token that [`TokenSource::token`] is getting.
pub type TokenFuture = Pin<Box<dyn Future<Output = Result<Arc<Token>, TokenError>> + Send>>;

/// Where tokens come from: an `Arc` of one [`Token`], a [`TokenFile`], or a closure of the
/// application.
pub trait TokenSource: Send + Sync + 'static {
    /// The token for the next attempt. It is called before every attempt, so cache a token that is
    /// costly to get.
    fn token(&self) -> TokenFuture;
}

/// A file with a token that another program renews. The file is read before every attempt.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TokenFile(pub PathBuf);

impl Token {
    /// The value of the `authorization` header for this token. It is marked as sensitive, so that
    /// it is not printed.
    ///
    /// # Errors
    ///
    /// Does not fail in practice: a token has only visible ASCII characters, which a header allows.
    pub fn bearer(&self) -> Result<HeaderValue, InvalidHeaderValue> {
        let text = Zeroizing::new(format!("Bearer {}", self.0.as_str()));
        let mut value = HeaderValue::from_str(&text)?;
        value.set_sensitive(true);
        Ok(value)
    }
}

impl FromStr for Token {
    type Err = TokenError;

    fn from_str(text: &str) -> Result<Self, TokenError> {
        let text = text.trim();
        let fits = (1..=limits::TOKEN_MAX_BYTES).contains(&text.len());
        let is_visible_ascii = text.bytes().all(|byte| byte.is_ascii_graphic());
        if !fits || !is_visible_ascii {
            return Err(TokenError::Form);
        }
        Ok(Self(Zeroizing::new(text.to_owned())))
    }
}

debug_only!(Token {});

impl TokenSource for Arc<Token> {
    fn token(&self) -> TokenFuture {
        let token = Self::clone(self);
        Box::pin(async move { Ok(token) })
    }
}

impl TokenSource for TokenFile {
    fn token(&self) -> TokenFuture {
        let path = self.0.clone();
        Box::pin(async move {
            let failed = |reason| TokenError::File { path: path.clone(), reason };
            let from = path.clone();
            let read = run_blocking(move || file::read_text(&from)).await;
            let text = read.ok_or_else(|| failed("the runtime is shutting down".to_owned()))?;
            let text = text.map_err(|error| failed(error.reason.to_string()))?;
            Ok(Arc::new(text.parse()?))
        })
    }
}

impl<F, T> TokenSource for F
where
    F: Fn() -> T + Send + Sync + 'static,
    T: Future<Output = Result<Arc<Token>, TokenError>> + Send + 'static,
{
    fn token(&self) -> TokenFuture {
        Box::pin(self())
    }
}

impl fmt::Debug for dyn TokenSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("TokenSource(..)")
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[tokio::test]
    async fn a_file_is_read_each_time() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("token");
        let source = TokenFile(path.clone());
        let error = source.token().await.unwrap_err();
        assert!(matches!(error, TokenError::File { .. }), "{error}");
        for text in ["first\n", "second"] {
            fs::write(&path, text).unwrap();
            let bearer = source.token().await.unwrap().bearer().unwrap();
            assert_eq!(bearer, format!("Bearer {}", text.trim()));
        }
        fs::write(&path, "two words").unwrap();
        assert_eq!(source.token().await.unwrap_err(), TokenError::Form);
    }

    #[tokio::test]
    async fn a_closure_is_a_source_and_nothing_prints_a_token() {
        let source = || async { Ok(Arc::new("abc.def.ghi".parse::<Token>()?)) };
        let token = TokenSource::token(&source).await.unwrap();
        let bearer = token.bearer().unwrap();
        assert!(bearer == "Bearer abc.def.ghi" && bearer.is_sensitive());
        let source: &dyn TokenSource = &token;
        assert_eq!(format!("{token:?} {source:?}"), "Token { .. } TokenSource(..)");
    }
}
