//! Describes a request of `AdminService.SetArchiveLocations` for the audit log.

use trunkline_api::admin_v1::SetArchiveLocationsRequest;
use trunkline_rpc::declaration::target;
use trunkline_types::map::check_location_url;

/// Returns the target of the audit record. It omits an invalid URL, which may have a secret.
pub(crate) fn audit_target(request: &SetArchiveLocationsRequest) -> String {
    let shown = |text: &str| {
        if text.is_empty() || check_location_url(text).is_ok() { text } else { "(invalid)" }.to_owned()
    };
    let mut urls = Vec::from_iter(request.urls.iter().map(|(name, url)| shown(&format!("{name}={url}"))));
    urls.sort();
    let fields = urls.iter().map(|url| target("url", url));
    Vec::from_iter(fields.chain([target("default_url", &shown(&request.default_url))])).join(" ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_record_has_no_secret() {
        let urls = [("nyc", "s3://bucket/a"), ("sea", "s3://key:hunter2@bucket"), ("az://b?sig", "hunter2")];
        let described = audit_target(&SetArchiveLocationsRequest {
            urls: urls.map(|(name, url)| (name.to_owned(), url.to_owned())).into(),
            default_url: "az://container?sig=hunter2".to_owned(),
        });
        assert!(described.contains("nyc=s3://bucket/a") && !described.contains("hunter2"), "{described}");
    }
}
