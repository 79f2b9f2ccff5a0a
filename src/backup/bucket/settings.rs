//! Checks the settings of an object store, and builds its client.
//!
//! `object_store` accepts any text as a setting, and panics when it signs a request whose URL or headers are invalid. So the values are
//! checked here, before the first request. Surrounding whitespace is removed, because a secret from a file often ends with a line break.

use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;

use http::Uri;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::azure::{AzureConfigKey, MicrosoftAzureBuilder};
use object_store::gcp::{GoogleCloudStorageBuilder, GoogleConfigKey};
use object_store::path::Path as Key;
use object_store::{ObjectStore, ObjectStoreScheme};

use crate::backup::http::{StoreConnector, is_true};
use crate::config::backup::StoreOptions;
use crate::config::without_user;

/// The clients of one store.
pub(super) struct Stores {
    /// The client without checksums on uploads.
    pub plain: Arc<dyn ObjectStore>,
    /// For S3, a client that sends a checksum with each upload. Buckets with Object Lock require one, but some other stores refuse it.
    pub with_checksums: Option<Arc<dyn ObjectStore>>,
}

/// Builds the clients, and returns them with the prefix of the objects' names, from the URL's path. The options override the environment
/// variables, and the URL overrides both.
pub(super) fn connect(url: &str, options: &StoreOptions) -> Result<(Stores, Key), Box<dyn std::error::Error>> {
    let (scheme, prefix) = ObjectStoreScheme::parse(&url::Url::parse(url)?)?;
    // Configures a provider's builder, which has already read the environment, with the checked settings. `$key` is the provider's type for
    // the names of settings, and `$variables` is the prefix of its environment variables.
    macro_rules! builder {
        ($from_env:expr, $key:ty, $variables:literal) => {{
            let settings = read::<$key>($variables, options)?.into_iter();
            let builder = settings.fold($from_env, |builder, (key, value)| builder.with_config(key, value));
            builder.with_url(url).with_http_connector(StoreConnector::default())
        }};
    }

    let stores = match scheme {
        ObjectStoreScheme::AmazonS3 => {
            // Disable bulk deletes: objects are removed one at a time anyway, and some S3-compatible stores do not support them.
            let builder = builder!(AmazonS3Builder::from_env().with_disable_bulk_delete(true), AmazonS3ConfigKey, "AWS_");
            let plain = Arc::new(builder.clone().build()?);
            Stores { plain, with_checksums: Some(Arc::new(builder.with_checksum_algorithm(Checksum::SHA256).build()?)) }
        }
        ObjectStoreScheme::GoogleCloudStorage => {
            let builder = builder!(GoogleCloudStorageBuilder::from_env(), GoogleConfigKey, "GOOGLE_");
            Stores { plain: Arc::new(builder.build()?), with_checksums: None }
        }
        ObjectStoreScheme::MicrosoftAzure => {
            let builder = builder!(MicrosoftAzureBuilder::from_env(), AzureConfigKey, "AZURE_");
            Stores { plain: Arc::new(builder.build()?), with_checksums: None }
        }
        _ => return Err("this kind of store is not supported; use s3://, gs:// or az://".into()),
    };
    Ok((stores, prefix))
}

/// Collects and checks the settings from the environment variables that begin with `prefix`, and from the options.
fn read<K: FromStr + AsRef<str>>(prefix: &str, options: &StoreOptions) -> Result<Vec<(K, String)>, String> {
    // Keyed by canonical name (`key.as_ref()`), because most settings have aliases. Each entry has the parsed key, the name as the user
    // wrote it, for error messages, and the value. The options are set last, so they override the variables.
    let mut settings = BTreeMap::new();
    let mut set =
        |key: K, name: &str, value: &str| settings.insert(key.as_ref().to_owned(), (key, name.to_owned(), value.trim().to_owned()));
    for (name, value) in std::env::vars_os() {
        if let (Some(name), Some(value)) = (name.to_str(), value.to_str())
            && name.starts_with(prefix)
            && let Ok(key) = name.to_ascii_lowercase().parse()
        {
            set(key, name, value);
        }
    }
    for (name, value) in options.reveal() {
        set(name.parse().map_err(|_| format!("there is no option {name:?}"))?, name, value);
    }

    let allows_http = settings.get("allow_http").is_some_and(|(_, _, value)| is_true(value));
    for (canonical, (_, name, value)) in &mut settings {
        check(canonical, value, allows_http).map_err(|why| format!("{name} {why}"))?;

        // Strip `user:password@` from an endpoint. It is never sent, and every error message would quote it.
        if (canonical.contains("endpoint") || canonical == "google_base_url")
            && let Some((scheme, rest)) = value.split_once("://")
            && let Some(at) = rest.split('/').next().and_then(|authority| authority.rfind('@'))
        {
            *value = format!("{scheme}://{}", &rest[at + 1..]);
        }
    }
    Ok(settings.into_values().map(|(key, _, value)| (key, value)).collect())
}

/// Checks one setting. The error continues a sentence that begins with the setting's name, and quotes no secret.
fn check(canonical: &str, value: &str, allows_http: bool) -> Result<(), String> {
    match canonical {
        "aws_endpoint" | "aws_endpoint_url_s3" | "azure_storage_endpoint" | "google_base_url" => {
            let shown = without_user(value);
            // The value must pass two parsers, that of `url` and that of `http`, which accept different texts.
            let url = url::Url::parse(value).ok().filter(|url| ["http", "https"].contains(&url.scheme()));
            let has_host = value.parse::<Uri>().is_ok_and(|uri| uri.scheme().is_some() && uri.host().is_some());
            let (Some(url), true) = (url, has_host) else {
                return Err(format!("is {shown:?}; it must be a URL that begins with https:// or http://"));
            };
            // Only S3 is checked in advance. Without `allow_http`, the HTTP client of any other store refuses each unencrypted request.
            if canonical.starts_with("aws_") && url.scheme() == "http" && !allows_http {
                return Err(format!("is {shown:?}, which is not encrypted; use https://, or set AWS_ALLOW_HTTP=true"));
            }
            Ok(())
        }
        // These values become part of a host name, so test them at the end of a dummy one.
        "aws_region" | "aws_default_region" | "azure_storage_account_name" if format!("https://a.{value}").parse::<Uri>().is_err() => {
            Err(format!("is {value:?}; it must be valid as part of a host name"))
        }
        // These settings take the path of a JSON file. Refuse a value that begins with `{`: the user has given the file's content.
        "google_service_account" | "google_application_credentials" if value.trim_start().starts_with('{') => {
            Err("is set to a key; save that in a file, and set the file's path".into())
        }
        // These values legitimately span several lines.
        "google_service_account_key" | "proxy_ca_certificate" => Ok(()),
        _ if value.contains(char::is_control) => Err("contains a line break or another control character; remove it".into()),
        _ => Ok(()),
    }
}
