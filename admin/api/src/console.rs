//! The files embedded in the binary: the web console and the OpenAPI description. The files hold no
//! cluster data, so they need no login.

use axum::{
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};

/// An embedded file.
pub(super) struct File {
    content_type: &'static str,
    bytes: &'static [u8],
}

pub(super) const PAGE: File = File {
    content_type: "text/html; charset=utf-8",
    bytes: include_bytes!("../../../console/dist/index.html"),
};
pub(super) const SCRIPT: File = File {
    content_type: "text/javascript; charset=utf-8",
    bytes: include_bytes!("../../../console/dist/app.js"),
};
pub(super) const STYLE: File = File {
    content_type: "text/css; charset=utf-8",
    bytes: include_bytes!("../../../console/dist/app.css"),
};
pub(super) const ICON: File = File {
    content_type: "image/svg+xml",
    bytes: include_bytes!("../../../console/dist/icon.svg"),
};
pub(super) const OPENAPI: File = File {
    content_type: "application/yaml",
    bytes: include_bytes!("../openapi.yaml"),
};

impl File {
    /// Serves the file with an ETag. Browsers revalidate each time, so an upgrade shows at once.
    pub(super) fn serve(&self, request: &HeaderMap) -> Response {
        let tag = format!(
            "\"{:08x}-{:x}\"",
            crc32c::crc32c(self.bytes),
            self.bytes.len()
        );
        let cached = request
            .get(header::IF_NONE_MATCH)
            .and_then(|tags| tags.to_str().ok());
        let headers = [
            (header::CONTENT_TYPE, self.content_type),
            (header::CACHE_CONTROL, "no-cache"),
            // `/` also serves the list of routes, depending on `Accept`.
            (header::VARY, "Accept"),
            (header::ETAG, &tag),
        ];

        if cached.is_some_and(|tags| tags.contains(&tag)) {
            (StatusCode::NOT_MODIFIED, headers).into_response()
        } else {
            (headers, self.bytes).into_response()
        }
    }
}
