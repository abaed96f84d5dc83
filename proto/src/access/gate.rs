//! A middleware that rejects unauthorized calls before their message is decoded.

use std::fmt;
use std::sync::Arc;
use std::task::{Context, Poll};

use tonic::codegen::{BoxFuture, Service, http};
use tonic::{Code, Status};

use super::{Caller, RESTRICTED_METHODS, Right, Rights, check_port};
use crate::api_error::ApiError;

/// Identifies callers by their credentials and records their calls.
pub trait Authenticator: fmt::Debug + Send + Sync {
    /// Returns the caller, from the headers of the call and the connection data in its extensions.
    ///
    /// # Errors
    /// [`ApiError::Unauthenticated`] if the credentials are missing or invalid.
    fn caller(
        &self,
        headers: &http::HeaderMap,
        extensions: &http::Extensions,
    ) -> Result<Arc<Caller>, ApiError>;

    /// Checks a known caller again, because a stream can last longer than its credentials.
    ///
    /// # Errors
    /// [`ApiError::Unauthenticated`] if they are revoked or have expired.
    fn check_still_valid(&self, _: &Caller) -> Result<(), ApiError> {
        Ok(())
    }

    /// Records the outcome of a call in the audit log.
    fn record(&self, record: &AuditRecord<'_>);
}

/// An audit record of a call.
#[derive(Clone, Copy, Debug)]
pub struct AuditRecord<'a> {
    /// The caller, if known.
    pub caller: Option<&'a Caller>,
    /// The method, as `package.Service/Method`, or as the HTTP method and the path.
    pub method: &'a str,
    /// The collection, if the call addresses one. For a change of an API key, its id.
    pub collection: Option<&'a str>,
    /// The status code of the call.
    pub outcome: Code,
}

/// An authorized call of a known caller. Stored in the extensions of the request.
#[derive(Clone, Debug)]
pub struct AuthorizedCall {
    /// The authenticated caller with its grants.
    pub caller: Arc<Caller>,
    /// The method, as `package.Service/Method`, or as the HTTP method and the path.
    pub method: &'static str,
    /// The right that the method requires.
    pub right: Right,
    authenticator: Arc<dyn Authenticator>,
}

impl AuthorizedCall {
    /// Creates a call of `method`, which requires `right`, by a known caller. Records a rejection in the
    /// audit log.
    ///
    /// # Errors
    /// [`ApiError::PermissionDenied`] if the caller has the right on no collection, or a restriction that
    /// the method cannot apply.
    pub fn new(
        authenticator: &Arc<dyn Authenticator>,
        caller: Arc<Caller>,
        method: &'static str,
        right: Right,
    ) -> Result<AuthorizedCall, ApiError> {
        let call = AuthorizedCall { caller, method, right, authenticator: authenticator.clone() };
        // The endpoints of the other APIs call these methods in turn.
        if call.caller.restriction.is_some()
            && right != Right::Open
            && method.starts_with("flotilla.")
            && !RESTRICTED_METHODS.contains(&method)
        {
            call.record_call(None, Code::PermissionDenied);
            let name = &call.caller.name;
            let reason = format!("{name}: {method} is not available with a row filter or hidden fields");
            return Err(ApiError::PermissionDenied(reason));
        }
        if right == Right::Open || call.caller.has_right(right) {
            return Ok(call);
        }
        call.record_call(None, Code::PermissionDenied);
        let reason = format!(
            "{}: {method} requires the right {right:?}, which the caller does not have",
            call.caller.name
        );
        Err(ApiError::PermissionDenied(reason))
    }

    /// Checks the caller's right on `collection`, or on the whole cluster if it is `None`. Records a
    /// rejection in the audit log.
    ///
    /// # Errors
    /// [`ApiError::PermissionDenied`] if the caller does not have the right. [`ApiError::Unauthenticated`]
    /// if its key has become invalid since the start of the call.
    pub fn check(&self, collection: Option<&str>) -> Result<(), ApiError> {
        self.check_still_valid(collection)?;
        self.caller
            .check(self.right, collection)
            .inspect_err(|_| self.record_call(collection, Code::PermissionDenied))
    }

    /// Checks the credentials again. Records a rejection in the audit log.
    ///
    /// # Errors
    /// [`ApiError::Unauthenticated`] if they are revoked or have expired.
    pub fn check_still_valid(&self, collection: Option<&str>) -> Result<(), ApiError> {
        self.authenticator
            .check_still_valid(&self.caller)
            .inspect_err(|_| self.record_call(collection, Code::Unauthenticated))
    }

    /// Whether the audit log contains the call even if it is allowed. A backup and a restore each have one
    /// such call.
    pub fn is_audited(&self) -> bool {
        self.right == Right::Admin
            || matches!(
                self.method.strip_prefix("flotilla.v1.Backups/"),
                Some("Cut" | "Commit" | "Create" | "Restore")
            )
    }

    /// Records the outcome of an administrative call. Ignores other calls.
    pub fn record_outcome(&self, collection: Option<&str>, outcome: Code) {
        if self.is_audited() {
            self.record_call(collection, outcome);
        }
    }

    fn record_call(&self, collection: Option<&str>, outcome: Code) {
        let record = AuditRecord { caller: Some(&self.caller), method: self.method, collection, outcome };
        self.authenticator.record(&record);
    }
}

/// Returns whether these headers belong to a gRPC call. Without this check, any web page could call the
/// services of a server on the machine of its reader: browsers ask a server before they send this content
/// type, but not before they send text.
pub fn is_grpc_call(headers: &http::HeaderMap) -> bool {
    let content_type = headers.get(http::header::CONTENT_TYPE);
    content_type.is_some_and(|content_type| content_type.as_bytes().starts_with(b"application/grpc"))
}

/// Checks a call against the [`RULES`](super::RULES), and adds the [`AuthorizedCall`] to its extensions if it
/// requires authentication. `port` limits the rights of all callers. Without an authenticator, every caller
/// has all of them.
///
/// # Errors
/// If the request is not a gRPC call, or the port or the caller lacks the right for its method.
pub fn authorize<B>(
    request: &mut http::Request<B>,
    port: Rights,
    authenticator: Option<&Arc<dyn Authenticator>>,
) -> Result<(), ApiError> {
    if !is_grpc_call(request.headers()) {
        return Err(ApiError::Unimplemented("calls need the content type application/grpc".to_owned()));
    }
    let method = request.uri().path().trim_start_matches('/');
    let Some(authenticator) = authenticator else { return check_port(method, port).map(drop) };
    let reject = |error: ApiError| {
        let outcome = Status::from(error.clone()).code();
        authenticator.record(&AuditRecord { caller: None, method, collection: None, outcome });
        error
    };
    let (method, right) = check_port(method, port).map_err(reject)?;
    if right != Right::Open {
        let caller = authenticator.caller(request.headers(), request.extensions()).map_err(reject)?;
        request.extensions_mut().insert(AuthorizedCall::new(authenticator, caller, method, right)?);
    }
    Ok(())
}

/// A service that [authorizes](authorize) each call.
#[derive(Clone, Debug)]
pub struct Gate<S> {
    inner: S,
    port: Rights,
    authenticator: Option<Arc<dyn Authenticator>>,
}

impl<S> Gate<S> {
    /// Wraps `inner`. The other arguments are those of [`authorize`].
    pub fn new(inner: S, port: Rights, authenticator: Option<Arc<dyn Authenticator>>) -> Gate<S> {
        Gate { inner, port, authenticator }
    }
}

impl<S, B, R> Service<http::Request<B>> for Gate<S>
where
    S: Service<http::Request<B>, Response = http::Response<R>>,
    S::Future: Send + 'static,
    S::Error: Send + 'static,
    R: Default + Send + 'static,
{
    type Response = http::Response<R>;
    type Error = S::Error;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, mut request: http::Request<B>) -> Self::Future {
        match authorize(&mut request, self.port, self.authenticator.as_ref()) {
            Ok(()) => Box::pin(self.inner.call(request)),
            Err(error) => Box::pin(std::future::ready(Ok(Status::from(error).into_http()))),
        }
    }
}
