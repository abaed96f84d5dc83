//! The errors for requests that the port does not pass to its services.

use flotilla_model::Violation;
use flotilla_proto::api_error::ApiError;

use crate::RETRY_AFTER;
use crate::connection_state::ConnectionState;
use crate::limits::PortKind;

/// Maximum size of buffered responses per connection, in bytes. Beyond it, the port rejects further calls.
const CONNECTION_UNREAD_BYTES_MAX: usize = 32 << 20;

/// Returns the error for a client without TLS on a port that requires it.
pub(crate) fn missing_tls(kind: PortKind) -> ApiError {
    Violation::new("url", format!("this port requires TLS: {}", kind.tls_advice)).into()
}

/// Returns the error for a request that the port rejects, or `None` to serve it. `exceeded_limit` is the
/// limit on connections, if this connection exceeds it.
pub(crate) fn rejection(exceeded_limit: Option<usize>, connection: &ConnectionState) -> Option<ApiError> {
    let unread_bytes = connection.unread_bytes();
    let what = match (exceeded_limit, unread_bytes > CONNECTION_UNREAD_BYTES_MAX) {
        (Some(limit), _) => format!(
            "server.max_connections, memory.max_heap_mb and `ulimit -n`: the limit of {limit} connections is reached"
        ),
        (None, true) => {
            format!(
                "{unread_bytes} bytes of responses are buffered on this connection, the limit is {CONNECTION_UNREAD_BYTES_MAX}: \
                 read them first"
            )
        }
        (None, false) => return None,
    };
    Some(ApiError::Exhausted { what, retry_after: RETRY_AFTER })
}
