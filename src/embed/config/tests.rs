use super::*;

fn from(vars: &[(&str, &str)]) -> Result<EmbedConfig> {
    EmbedConfig::from_vars(vars.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())))
}

fn refused(vars: &[(&str, &str)]) -> String {
    from(vars).expect_err(&format!("{vars:?}")).to_string()
}

#[test]
fn unknown_variables_get_a_warning_with_the_likely_intent() {
    let warnings = |name, value| from(&[("JOIN", "127.0.0.1"), (name, value)]).unwrap().unknown;
    for (typed, meant) in [
        ("KV_DATADIR", "KV_DATA_DIR"),
        ("KV_TOKNE", "KV_TOKEN"),
        ("KV_JOIN", "JOIN"),
        ("KV_LOG_LEVEL", "LOG_LEVEL"),
        ("KV_QUOTA", "KV_QUOTA_BYTES"),
        ("KV_TLS_CERT_FILE", "KV_TLS_CERT"),
    ] {
        assert_eq!(warnings(typed, "a secret"), [format!("ignored the unknown setting {typed}; did you mean {meant}?")]);
    }
    assert_eq!(warnings("KV_COLOUR", "red"), ["ignored the unknown setting KV_COLOUR"]);
    for (name, value) in [("PATH", "/bin"), ("KV_LOG_FILTER", "info"), ("KV_SERVICE_HOST", "10.0.0.1"), ("KV_PORT", "tcp://10.0.0.1:1")] {
        assert_eq!(warnings(name, value), Vec::<String>::new());
    }
}

#[test]
fn protection_without_effect_is_refused() {
    let store = ("KV_BACKUP_STORE", "backups");
    for (name, value) in
        [("KV_BACKUP_KEY_FILE", ""), ("ETCD_BACKUP_KEY_FILE", "hunter2"), ("ETCD_ROOT_PASSWORD", "hunter2"), ("KV_TOKEN", "")]
    {
        let error = from(&[("JOIN", "127.0.0.1"), store, (name, value)]).unwrap_err().to_string();
        assert!(error.contains(&format!("{name} is")) && !error.contains("hunter2"), "{error}");
    }
}

#[test]
fn ignored_protection_passes_if_nothing_is_left_unprotected() {
    from(&[("JOIN", "127.0.0.1"), ("KV_BACKUP_KEY_FILE", "")]).unwrap();
    from(&[("JOIN", "127.0.0.1"), ("KV_TOKEN", ""), ("KV_PLAINTEXT", "true")]).unwrap();
    let with_etcd = from(&[("KV_BACKEND", "etcd"), ("KV_ADDR", "127.0.0.1:2379"), ("ETCD_ROOT_PASSWORD", "hunter2")]).unwrap();
    assert_eq!(with_etcd.unknown, ["ETCD_ROOT_PASSWORD is ignored: embedded nodes have no users"]);
}

#[test]
fn errors_name_the_invalid_setting() {
    let here = ("ADVERTISE_IP", "10.0.0.1");
    for (vars, want) in [
        (&[][..], "JOIN is blank"),
        (&[("JOIN", " , ")], "JOIN is blank"),
        (&[("JOIN", "ftp://10.0.0.1"), here], "JOIN has \"ftp://10.0.0.1\"; ftp:// is not supported"),
        (&[("JOIN", "10.0.0.1,10.0.0.1:5707"), here], "JOIN has 10.0.0.1:5707 twice"),
        (&[("JOIN", "a/b"), here], "JOIN has \"a/b\""),
        (&[("JOIN", "a:0"), here], "JOIN has \"a:0\""),
        (&[("JOIN", "10.0.0.1,localhost"), here], "JOIN has localhost:5707 and ADVERTISE_IP is 10.0.0.1"),
        (&[("JOIN", "127.0.0.1"), here], "JOIN has 127.0.0.1:5707"),
        (&[("JOIN", "10.0.0.1"), ("ADVERTISE_IP", "127.0.0.1")], "ADVERTISE_IP is a loopback address"),
        (&[("JOIN", "10.0.0.1"), ("ADVERTISE_IP", "10.0.0.256")], "ADVERTISE_IP is \"10.0.0.256\""),
        (&[("JOIN", "10.0.0.1"), ("ADVERTISE_IP", "node:5707")], "it must be an IP address or a DNS name, without a port"),
        (&[("JOIN", "127.0.0.1"), ("KV_LISTEN_IP", "0.0.0.0")], "the nodes would use plain text"),
        (&[("JOIN", "10.0.0.1,10.0.0.2,10.0.0.3,10.0.0.4"), here, ("KV_SERVERS", "5")], "KV_SERVERS is 5, but JOIN has 4 entries"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_ZONE", "a\nb")], "KV_ZONE is"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_LEADER_PRIORITY", "-1")], "KV_LEADER_PRIORITY is \"-1\""),
        (&[("JOIN", "10.0.0.1"), here, ("KV_CERT_LIFETIME", "59s")], "KV_CERT_LIFETIME is \"59s\"; it must be 1m or more"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_PREVIOUS_TOKEN", "hunter2")], "KV_PREVIOUS_TOKEN is set, and KV_TOKEN is not"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_TLS_MODE", "prepare")], "KV_TLS_MODE is set, and KV_TOKEN is not"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_TLS_MODE", "always")], "KV_TLS_MODE is \"always\"; it must be auto, prepare or required"),
        (&[("JOIN", "127.0.0.1"), ("KV_MIRROR", "/a"), ("KV_MIRROR_MAX_BYTES", "0")], "KV_MIRROR_MAX_BYTES is 0"),
        (&[("KV_BACKEND", "etcd"), ("KV_ADDR", "127.0.0.1:5706"), ("KV_MIRROR", "/a")], "where this node serves its mirror"),
        (&[("JOIN", "10.0.0.1"), ("ADVERTISE_IP", "0.0.0.0")], "ADVERTISE_IP is 0.0.0.0"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_SERVERS", "2")], "KV_SERVERS is \"2\""),
        (&[("JOIN", "10.0.0.1,10.0.0.2"), here, ("KV_SERVERS", "3")], "KV_SERVERS is 3, but JOIN has 2 entries"),
        (&[("KV_BACKEND", "consul")], "KV_BACKEND is \"consul\""),
        (&[("KV_BACKEND", "etcd")], "KV_ADDR is not set"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_ADDR", "e")], "KV_ADDR is set, but KV_BACKEND is embedded"),
        (&[("KV_BACKEND", "etcd"), ("KV_ADDR", "ftp://e")], "KV_ADDR is \"ftp://e\"; ftp:// is not supported"),
        // Plain text over a network must be allowed explicitly.
        (&[("JOIN", "10.0.0.1"), here], "address is 10.0.0.1; set KV_TOKEN to a long secret, or KV_TLS_CA, KV_TLS_CERT"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_PLAINTEXT", "false")], "the nodes would use plain text"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_PLAINTEXT", "maybe")], "KV_PLAINTEXT is \"maybe\"; it must be true or false"),
        // An external etcd.
        (&[("KV_BACKEND", "etcd"), ("KV_ADDR", "e"), ("ETCD_PASSWORD", "hunter2")], "ETCD_PASSWORD is set, and ETCD_USERNAME is not"),
        (&[("KV_BACKEND", "etcd"), ("KV_ADDR", "e"), ("ETCD_USERNAME", "root")], "ETCD_USERNAME is set, and ETCD_PASSWORD is not"),
        (&[("JOIN", "10.0.0.1"), here, ("ETCD_USERNAME", "root")], "ETCD_USERNAME is set, but KV_BACKEND is embedded"),
        (&[("JOIN", "10.0.0.1"), here, ("ETCD_PASSWORD", "hunter2")], "ETCD_PASSWORD is set, but KV_BACKEND is embedded"),
        // The part before an @ may be a password, and is redacted.
        (&[("KV_BACKEND", "etcd"), ("KV_ADDR", "http://root:hunter2@etcd:2379")], "KV_ADDR is \"http://...@etcd:2379\""),
        (&[("KV_BACKEND", "etcd"), ("KV_ADDR", "root:hunter2@etcd")], "KV_ADDR is \"...@etcd\""),
        (&[("KV_BACKEND", "etcd"), ("KV_ADDR", "http://root:hun,ter2@etcd")], "KV_ADDR is \"http://...@etcd\""),
        (&[("KV_BACKEND", "etcd"), ("KV_ADDR", "hunter2@x://etcd")], "KV_ADDR is \"...@x://etcd\"; ...@x:// is not supported"),
        (&[("JOIN", "root:hunter2@a"), here], "JOIN has \"...@a\""),
        (&[("JOIN", "10.0.0.1"), here, ("KV_PEER_PORT", "70000")], "KV_PEER_PORT is \"70000\""),
        (&[("JOIN", "10.0.0.1"), here, ("KV_PEER_PORT", "5706")], "KV_CLIENT_PORT and KV_PEER_PORT are both 5706"),
        (&[("JOIN", "10.0.0.1"), here, ("HOSTNAME", "a=b")], "HOSTNAME is \"a=b\""),
        (&[("JOIN", "10.0.0.1"), here, ("KV_START_TIMEOUT", "5")], "KV_START_TIMEOUT is \"5\""),
        (&[("JOIN", "10.0.0.1"), here, ("KV_START_TIMEOUT", "0s")], "KV_START_TIMEOUT is 0s"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_HEALTH_PORT", "5706")], "KV_HEALTH_PORT is 5706, the same as"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_HEALTH_PORT", "0")], "KV_HEALTH_PORT is \"0\"; it must be a port"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_BACKUP_SCHEDULE", "@daily")], "KV_BACKUP_STORE is not set"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_BACKUP_STORE", "/b"), ("KV_BACKUP_SCHEDULE", "noon")], "\"noon\""),
        (
            &[("JOIN", "10.0.0.1"), here, ("KV_BACKUP_STORE", "/b"), ("KV_BACKUP_KEEP", "-1")],
            "KV_BACKUP_KEEP is \"-1\"; it must be a number",
        ),
        (&[("JOIN", "10.0.0.1"), here, ("KV_BACKUP_STORE", "/b"), ("KV_BACKUP_JITTER", "5")], "KV_BACKUP_JITTER is \"5\""),
        (
            &[("JOIN", "10.0.0.1"), here, ("KV_BACKUP_STORE", "s3://key:hunter2@bucket")],
            "KV_BACKUP_STORE is \"s3://...@bucket\"; it must be a URL without a user",
        ),
        (&[("JOIN", "10.0.0.1"), here, ("KV_BACKUP_CONTINUOUS", "5s")], "KV_BACKUP_STORE is not set"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_BACKUP_CONTINUOUS", "often")], "KV_BACKUP_CONTINUOUS is \"often\""),
        (&[("JOIN", "10.0.0.1"), here, ("KV_BACKUP_KEY_FILE", "/key")], "KV_BACKUP_STORE is not set"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_RESTORE", "Auto\r")], "KV_RESTORE is auto, but KV_BACKUP_STORE is not set"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_RESTORE", "true")], "KV_RESTORE is \"true\"; it must be auto or never"),
        (&[("KV_BACKEND", "etcd"), ("KV_ADDR", "e"), ("KV_BACKUP_STORE", "/b")], "KV_BACKUP_STORE is set, but KV_BACKEND is etcd"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_PROMOTE_TIMEOUT", "0s")], "KV_PROMOTE_TIMEOUT is 0s"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_PROMOTE_TIMEOUT", "0s")], "KV_PROMOTE_TIMEOUT is 0s"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_REPLACE_AFTER", "29")], "KV_REPLACE_AFTER is \"29\"; it must be 30s or more, such as"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_REPLACE_AFTER", "29.9s")], "KV_REPLACE_AFTER is \"29.9s\"; it must be 30s or more"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_REPLACE_AFTER", "soon")], "KV_REPLACE_AFTER is \"soon\"; it must be 30s or more"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_REPLACE_AFTER", "-60")], "KV_REPLACE_AFTER is \"-60\""),
        (&[("KV_BACKEND", "etcd"), ("KV_ADDR", "e"), ("KV_REPLACE_AFTER", "1")], "KV_REPLACE_AFTER is \"1\""),
        (
            &[("KV_BACKEND", "etcd"), ("KV_ADDR", "e"), ("KV_REPLACE_AFTER", "3m")],
            "KV_REPLACE_AFTER is set, but KV_BACKEND is etcd, which manages its own members",
        ),
        (&[("JOIN", "10.0.0.1"), here, ("KV_TOKEN", " ")], "KV_TOKEN cannot be used; it is blank"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_TOKEN", "hunter2"), ("KV_TOKEN_FILE", "t")], "KV_TOKEN and KV_TOKEN_FILE are both set"),
        (&[("JOIN", "10.0.0.1"), here, ("KV_TOKEN_FILE", "/nowhere/at/all")], "KV_TOKEN_FILE cannot be used; No such file"),
    ] {
        let got = refused(vars);
        assert!(got.contains(want), "{vars:?}: {got}, wanted {want}");
        assert!(!got.contains("hunter2"), "{got}");
    }
}

#[test]
#[cfg(feature = "tls")]
fn errors_name_the_invalid_tls_setting() {
    let join = ("JOIN", "10.0.0.1");
    let here = ("ADVERTISE_IP", "10.0.0.1");
    let etcd = ("KV_BACKEND", "etcd");
    let ca = ("KV_TLS_CA", "ca");
    let cert = ("KV_TLS_CERT", "cert");
    let key = ("KV_TLS_KEY", "key");
    for (vars, want) in [
        (&[join, here, cert, key][..], "KV_TLS_CERT is set, and KV_TLS_CA is not; set KV_TLS_CA, KV_TLS_CERT and KV_TLS_KEY, or none"),
        (&[join, here, ca], "KV_TLS_CA is set, and KV_TLS_CERT is not"),
        (&[join, here, ca, cert], "KV_TLS_CA is set, and KV_TLS_KEY is not"),
        (&[join, here, ca, key], "KV_TLS_CA is set, and KV_TLS_CERT is not"),
        (&[("JOIN", "127.0.0.1"), key], "KV_TLS_KEY is set, and KV_TLS_CA is not"),
        (&[join, here, ca, cert, key, ("KV_PLAINTEXT", "true")], "KV_TLS_CA is set, and KV_PLAINTEXT is true; unset one"),
        (&[join, here, ("KV_TOKEN", "a secret of 23 bytes...")], "KV_TOKEN is too short for TLS"),
        (&[join, here, ca, cert, key, ("KV_TLS_MODE", "required")], "KV_TLS_MODE is for certificates from KV_TOKEN"),
        (&[join, here, ("KV_TOKEN", "a secret of 24 bytes...."), ("KV_PREVIOUS_TOKEN", "short")], "KV_PREVIOUS_TOKEN is too short"),
        (&[join, here, ("KV_TOKEN", "a secret"), ("KV_TLS_MODE", "required"), ("KV_PLAINTEXT", "true")], "KV_TLS_MODE is required, and"),
        (&[join, here, ("KV_PEER_TLS_CA", "x")], "KV_PEER_TLS_CA is set, and KV_TLS_CA is not"),
        (&[join, here, ca, cert, key, ("KV_PEER_TLS_CERT", "x")], "KV_PEER_TLS_CERT is set, and KV_PEER_TLS_KEY is not"),
        (&[join, here, ca, cert, key, ("KV_PEER_TLS_KEY", "x")], "KV_PEER_TLS_KEY is set, and KV_PEER_TLS_CERT is not"),
        (&[join, here, ca, cert, key, ("TLS_ETCD_CA", "x")], "TLS_ETCD_CA is set, but KV_BACKEND is embedded"),
        (&[etcd, ("KV_ADDR", "https://e")], "KV_ADDR has https://e:2379, and TLS_ETCD_CA is not set"),
        (&[etcd, ("KV_ADDR", "e"), ("TLS_ETCD_CA", "c")], "KV_ADDR has http://e:2379, and TLS_ETCD_CA is set; write https://e:2379"),
        (&[etcd, ("KV_ADDR", "https://e,http://f"), ("TLS_ETCD_CA", "c")], "KV_ADDR has http://f:2379, and TLS_ETCD_CA is set"),
        (&[etcd, ("KV_ADDR", "https://e"), ("ETCD_TLS_CLIENT_CERT", "c")], "TLS_ETCD_CLIENT_CERT is set, and TLS_ETCD_CLIENT_KEY is not"),
        (&[etcd, ("KV_ADDR", "e"), ("TLS_ETCD_CLIENT_KEY", "c")], "TLS_ETCD_CLIENT_KEY is set, and TLS_ETCD_CLIENT_CERT is not"),
        (
            &[etcd, ("KV_ADDR", "e"), ("TLS_ETCD_CLIENT_CERT", "c"), ("TLS_ETCD_CLIENT_KEY", "k")],
            "TLS_ETCD_CLIENT_CERT is set, and TLS_ETCD_CA is not",
        ),
    ] {
        let got = refused(vars);
        assert!(got.contains(want), "{vars:?}: {got}, wanted {want}");
    }
    // The peer port falls back to the node's certificate files for each file that is not set separately.
    let all = [join, here, ca, cert, key, ("KV_PEER_TLS_CA", "peers-ca")];
    let mut config = from(&all).unwrap();
    assert_eq!(config.peer_url().unwrap().to_string(), "https://10.0.0.1:5707");
    let member = config.member();
    let files = |plane: &crate::config::TransportSecurity| {
        let files = [&plane.trusted_ca_file, &plane.cert_file, &plane.key_file];
        files.map(|file| file.as_ref().unwrap().to_str().unwrap().to_owned())
    };
    assert_eq!(files(&member.client_transport_security), ["ca", "cert", "key"]);
    assert_eq!(files(&member.peer_transport_security), ["peers-ca", "cert", "key"]);
    assert!(member.client_transport_security.client_cert_auth && member.peer_transport_security.client_cert_auth);
    config.tls.key = Some("".into());
    assert!(config.validate().unwrap_err().to_string().contains("KV_TLS_KEY is empty"));
    // Plain text is accepted on loopback, and where it is allowed.
    from(&[("JOIN", "127.0.0.1")]).unwrap();
    let plain = from(&[join, here, ("KV_PLAINTEXT", "true")]).unwrap();
    assert!(!plain.is_tls() && plain.member().peer_transport_security.cert_file.is_none());
    let vars = [etcd, ("KV_ADDR", "https://e"), ("TLS_ETCD_CA", "c"), ("ETCD_USERNAME", "root"), ("ETCD_PASSWORD", "hunter2")];
    let config = from(&vars).unwrap();
    assert_eq!((config.username.as_str(), config.password.reveal(), config.is_tls()), ("root", "hunter2", false));
}

#[test]
#[cfg(feature = "tls")]
fn token_gives_tls_unless_plain_text_is_allowed() {
    for (more, uses_own_ca, is_tls) in [
        (&[("JOIN", "a")][..], true, true),
        (&[("JOIN", "a"), ("KV_PLAINTEXT", "true")], false, false),
        (&[("JOIN", "a"), ("KV_PLAINTEXT", "true"), ("KV_TLS_MODE", "prepare")], true, false),
        (&[("JOIN", "localhost")], true, true),
        (&[("JOIN", "localhost"), ("KV_PLAINTEXT", "true")], false, false),
        (&[("JOIN", "localhost"), ("KV_TLS_MODE", "required")], true, true),
    ] {
        let config = from(&[&[("KV_TOKEN", "a secret of 24 bytes....")], more].concat()).unwrap();
        assert_eq!((config.uses_own_ca(), config.is_tls()), (uses_own_ca, is_tls), "{more:?}");
    }
}

#[test]
fn obvious_spellings_are_accepted() {
    let rest = [
        ("ADVERTISE_IP", " Node-1 "),
        ("KV_PLAINTEXT", " True"),
        ("KV_BACKEND", "Embedded"),
        ("KV_ELIGIBLE", "no"),
        ("KV_SERVERS", "AUTO"),
    ];
    for join in ["a,b:1,", ",a,,b:1", "HTTP://a/, https://B:1", "a b:1\n"] {
        let config = from(&[&[("JOIN", join)][..], &rest].concat()).unwrap();
        assert_eq!(config.join, ["a:5707", "b:1"]);
        assert_eq!((config.peer_url().unwrap().to_string(), config.eligible), ("http://node-1:5707".into(), false));
        assert!(config.listening_ip().unwrap().is_unspecified());
    }
    let addr = from(&[("KV_BACKEND", "ETCD"), ("KV_ADDR", "HTTP://e/,")]).unwrap().addr;
    assert_eq!(addr.iter().map(Url::to_string).collect::<Vec<_>>(), ["http://e:2379"]);
}

#[test]
fn valid_settings_are_parsed() {
    let from = |vars: &[(&str, &str)]| from(&[vars, &[("KV_PLAINTEXT", "true")]].concat());
    let config = from(&[("JOIN", "10.0.0.3, Node-B:1 ,[fd00::0:1]"), ("ADVERTISE_IP", "10.0.0.1"), ("KV_PEER_PORT", "7")]).unwrap();
    assert_eq!(config.join, ["10.0.0.3:7", "node-b:1", "[fd00::1]:7"]);
    assert_eq!((config.founders(), config.peer_url().unwrap().to_string()), (3, "http://10.0.0.1:7".into()));
    assert_eq!(from(&[("JOIN", "10.0.0.1,b"), ("ADVERTISE_IP", "10.0.0.1")]).unwrap().founders(), 1);
    assert_eq!(from(&[("JOIN", "a,b,c"), ("ADVERTISE_IP", "10.0.0.1"), ("KV_SERVERS", "1")]).unwrap().founders(), 1);
    // Several nodes may share one machine, and the address may be detected.
    from(&[("JOIN", "127.0.0.1,127.0.0.2,127.0.0.1:8"), ("ADVERTISE_IP", "127.0.0.2")]).unwrap();
    assert_eq!(from(&[("JOIN", "127.0.0.1")]).unwrap().advertised_ip().unwrap(), IpAddr::from([127, 0, 0, 1]));
    // Names are not resolved here, even if they exist. The node resolves them when it starts.
    let named = from(&[("JOIN", "localhost.,node-b")]).unwrap();
    assert!(named.advertise_ip.is_none() && matches!(named.advertised_ip(), Err(Error::Config(_))));
    let addr = "a, http://b:1,http://[::1],fd00::2,http://c/";
    let config = from(&[("KV_BACKEND", "etcd"), ("KV_ADDR", addr)]).unwrap();
    let urls: Vec<String> = config.addr.iter().map(Url::to_string).collect();
    assert_eq!(urls, ["http://a:2379", "http://b:1", "http://[::1]:2379", "http://[fd00::2]:2379", "http://c:2379"]);
    // A setting's own name wins over its alias.
    let vars = [("KV_ADDR", "first"), ("ETCD_ENDPOINTS", "second"), ("KV_BACKEND", "etcd")];
    assert_eq!(from(&vars).unwrap().addr[0].to_string(), "http://first:2379");
    // Backups and health are off, unless asked for.
    assert_eq!((config.backup, config.health_port), (None, None));
    let vars = [("KV_BACKUP_KEEP", "14"), ("KV_BACKUP_SCHEDULE", "0 */12 * * *"), ("KV_BACKUP_STORE", "/b"), ("KV_BACKUP_JITTER", "1m")];
    let config =
        from(&[&[("JOIN", "10.0.0.1"), ("ADVERTISE_IP", "10.0.0.1"), ("KV_HEALTH_PORT", "5708")][..], &vars[..]].concat()).unwrap();
    let backup = config.backup.unwrap();
    assert_eq!((backup.dir.to_str(), backup.schedule.as_deref(), backup.keep), (Some("/b"), Some("0 */12 * * *"), 14));
    assert_eq!((backup.jitter, config.health_port), (Duration::from_secs(60), Some(5708)));
    // Only a supervised node replaces servers by default. The value is a number of seconds or a duration.
    let after = |text, is_supervised| {
        let mut config = from(&[("JOIN", "10.0.0.1"), ("ADVERTISE_IP", "10.0.0.1"), ("KV_REPLACE_AFTER", text)]).unwrap();
        config.resolve_replacement(is_supervised);
        config.replace_after.map(|after| after.as_secs())
    };
    assert_eq!([false, true].map(|is_supervised| after("", is_supervised)), [None, Some(180)]);
    for (text, seconds) in [("never", None), ("0", None), ("0s", None), ("30", Some(30)), ("3m", Some(180)), ("1h", Some(3600))] {
        assert_eq!([false, true].map(|is_supervised| after(text, is_supervised)), [seconds; 2], "{text}");
    }
    let mut config = from(&[("JOIN", "127.0.0.1")]).unwrap();
    config.replace_after = Some(Duration::from_secs(2));
    config.validate().unwrap();
    config.replace_after = Some(Duration::ZERO);
    assert!(config.validate().unwrap_err().to_string().contains("KV_REPLACE_AFTER is 0s"));
    // A variable and a file yield the same token.
    let token = |name, text| from(&[("JOIN", "10.0.0.1"), ("ADVERTISE_IP", "10.0.0.1"), (name, text)]).unwrap().token;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    std::fs::write(&path, " hunter2\n").unwrap();
    assert!(token("KV_TOKEN", "hunter2 ") == token("KV_TOKEN_FILE", path.to_str().unwrap()));
}

#[test]
fn characters_around_a_value_are_ignored() {
    let clean = [
        ("JOIN", "127.0.0.1,127.0.0.2"),
        ("HOSTNAME", "a"),
        ("KV_DATA_DIR", "/nowhere/data"),
        ("KV_ZONE", "z"),
        ("KV_PEER_PORT", "7"),
        ("KV_ELIGIBLE", "false"),
        ("KV_MIRROR", "a/,b/"),
        ("KV_REPLACE_AFTER", "90"),
        ("KV_HEALTH_PORT", ""),
    ];
    for (before, after) in [("", " "), ("", "\r"), ("\u{feff}", "\r\n"), ("\"", "\""), (" '", "'\r")] {
        let typed = EmbedConfig::from_vars(clean.map(|(name, value)| (name.to_owned(), format!("{before}{value}{after}"))));
        assert_eq!(typed.unwrap(), from(&clean).unwrap(), "{before:?} {after:?}");
    }
}

#[test]
fn data_stays_under_a_name_with_a_stray_character() {
    let dir = tempfile::tempdir().unwrap();
    let misread = format!("{}/data\r", dir.path().display());
    std::fs::create_dir(&misread).unwrap();
    std::fs::create_dir(misread.trim()).unwrap();
    let config = from(&[("JOIN", "127.0.0.1"), ("KV_DATA_DIR", &misread), ("ETCD_NAMESPACE", "app/\r")]).unwrap();
    assert_eq!(config.data_dir, PathBuf::from(misread));
    assert_eq!(config.namespace, "app/\r");
    assert_eq!(config.misread.iter().map(|(name, _)| *name).collect::<Vec<_>>(), ["KV_DATA_DIR", "ETCD_NAMESPACE"]);
}

#[test]
fn token_file_of_any_editor_gives_the_same_token() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("token");
    let utf_16: Vec<u8> = "\u{feff}hunter2\r\n".encode_utf16().flat_map(u16::to_le_bytes).collect();
    for bytes in [&b"\xef\xbb\xbfhunter2\r\n"[..], b"\"hunter2\"\n", &utf_16] {
        std::fs::write(&path, bytes).unwrap();
        let config = from(&[("JOIN", "127.0.0.1"), ("KV_TOKEN_FILE", path.to_str().unwrap()), ("KV_PLAINTEXT", "true")]).unwrap();
        assert_eq!(config.token, Token::new("hunter2"));
    }

    for bytes in [&b"h\xfcnter2\n"[..], &utf_16[2..]] {
        std::fs::write(&path, bytes).unwrap();
        let got = refused(&[("JOIN", "127.0.0.1"), ("KV_TOKEN_FILE", path.to_str().unwrap())]);
        assert!(got.contains("KV_TOKEN_FILE cannot be used; it is not text in UTF-8"), "{got}");
    }
}

#[cfg(feature = "cli")]
#[test]
fn file_values_are_not_converted() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("kv.yml");
    let read = |entry: &str| {
        std::fs::write(&path, format!("\u{feff}join: 127.0.0.1\r\nkv-servers:\r\n{entry}\r\n")).unwrap();
        EmbedConfig::from_file(&path).unwrap()
    };
    for zone in ["01", "1.10", "no", "0x1f", "1e3"] {
        assert_eq!(read(&format!("kv-zone: {zone}")).zone, zone);
    }
    assert_eq!(read("kv-mirror: [01, no, a/]").mirror, ["01", "no", "a/"]);
    let digits = "73918264550192837465019283746501";
    assert_eq!(read(&format!("kv-token: {digits}")).token, Token::new(digits));
    for (typed, namespace) in [("\"01\"", "01"), ("'no'", "no"), ("7", "7"), ("true", "true"), ("app/", "app/")] {
        let config = read(&format!("etcd-namespace: {typed}"));
        assert_eq!((config.namespace.as_str(), config.misread.len()), (namespace, 0));
    }
    assert_eq!(read("kv-data-dir: 0017").data_dir, PathBuf::from("0017"));
}

#[cfg(feature = "cli")]
#[test]
fn namespace_that_yaml_would_convert_needs_quotes() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (typed, converted) in [("01", "1"), ("1.10", "1.1"), ("no", "false")] {
        std::fs::write(&file, format!("join: 127.0.0.1\netcd-namespace: {typed}\n")).unwrap();
        let got = EmbedConfig::from_file(&file).unwrap_err().to_string();
        assert!(got.contains(&format!("etcd-namespace is {typed}, which YAML reads as {converted}; put it in quotes")), "{got}");
    }
}

/// Validation must happen before a cluster is bootstrapped with the settings.
#[test]
fn server_settings_are_validated() {
    let mut config = from(&[("JOIN", "127.0.0.1")]).unwrap();
    // History is compacted.
    assert_eq!(config.server.auto_compaction().unwrap(), Some(crate::config::AutoCompaction::Revision(1000)));
    config.server.heartbeat_interval_ms = 500;
    let got = config.validate().unwrap_err().to_string();
    assert!(got.contains("election-timeout"), "{got}");
    config.server = Config::default();
    // Settings that the node overrides are not checked.
    config.server.listen_peer_urls = vec!["https://10.0.0.1:1".parse().unwrap()];
    (config.server.name, config.server.wal_dir) = ("a=b".into(), Some("elsewhere".into()));
    config.validate().unwrap();
    assert_eq!(config.member().wal_dir, None);
}

#[test]
fn invalid_fields_from_a_program_are_refused() {
    let error = |change: fn(&mut EmbedConfig)| {
        let mut config = from(&[("JOIN", "127.0.0.1"), ("KV_PLAINTEXT", "true")]).unwrap();
        change(&mut config);
        config.validate().unwrap_err().to_string()
    };
    for (got, want) in [
        (error(|config| config.data_dir = PathBuf::new()), "KV_DATA_DIR is empty"),
        (error(|config| config.wal_dir = Some(PathBuf::new())), "KV_WAL_DIR is empty"),
        (error(|config| config.join.push(String::new())), "there is an empty entry"),
        (error(|config| config.join = (1..=65).map(|port| format!("127.0.0.1:{port}")).collect()), "JOIN has 65 entries"),
    ] {
        assert!(got.contains(want), "{got}, wanted {want}");
    }
}

#[test]
fn oversized_token_file_is_refused_and_not_truncated() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let vars = [("JOIN", "127.0.0.1"), ("KV_TOKEN_FILE", file.path().to_str().unwrap())];
    std::fs::write(file.path(), "x".repeat(4097)).unwrap();
    let got = refused(&vars);
    assert!(got.contains("KV_TOKEN_FILE cannot be used; it is larger than 4096 bytes"), "{got}");
}

#[cfg(feature = "cli")]
#[tokio::test]
async fn command_finds_the_health_port_where_the_node_listens() {
    let url = async |more: &[(&str, &str)]| {
        let config = from(&[&[("KV_BACKEND", "etcd"), ("KV_ADDR", "127.0.0.1")], more].concat()).unwrap();
        crate::embed::health_url(&config).await.map(|url| url.to_string())
    };
    let port = ("KV_HEALTH_PORT", "8");
    assert_eq!(url(&[]).await, None);
    assert_eq!(url(&[port]).await.unwrap(), "http://127.0.0.1:8");
    assert_eq!(url(&[port, ("KV_LISTEN_IP", "0.0.0.0")]).await.unwrap(), "http://127.0.0.1:8");
    assert_eq!(url(&[port, ("ADVERTISE_IP", "127.0.0.2")]).await.unwrap(), "http://127.0.0.2:8");
}

#[test]
fn secrets_are_not_shown() {
    let vars = [("JOIN", "127.0.0.1"), ("KV_TOKEN", "hunter2"), ("KV_PLAINTEXT", "true")];
    let config = from(&vars).unwrap();
    assert!(config.token.is_set() && !format!("{config:?}").contains("hunter2"), "{config:?}");
    let config = EmbedConfig { password: Secret::new("hunter2"), ..config };
    assert!(config.password.reveal() == "hunter2" && !format!("{config:?}").contains("hunter2"), "{config:?}");
}

#[cfg(feature = "cli")]
#[test]
fn file_matches_variables() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("kv.yml");
    let write = |text: &str| std::fs::write(&path, text).unwrap();
    write(
        "join: [127.0.0.1, 127.0.0.2, 127.0.0.3]\nadvertise-ip: 127.0.0.2\nkv-peer-port: 7\nKV_TOKEN: a secret of 24 bytes....\nkv-servers:\nkv-replace-after: 90\n",
    );
    let file = EmbedConfig::from_file(&path).unwrap();
    assert_eq!(file.replace_after, Some(Duration::from_secs(90)));
    let list = "127.0.0.1,127.0.0.2,127.0.0.3";
    let vars = [
        ("JOIN", list),
        ("ADVERTISE_IP", "127.0.0.2"),
        ("KV_PEER_PORT", "7"),
        ("KV_TOKEN", "a secret of 24 bytes...."),
        ("KV_REPLACE_AFTER", "90s"),
    ];
    assert_eq!(file, from(&vars).unwrap());
    // A variable wins over the file.
    let both = from(&[("KV_CONFIG_FILE", path.to_str().unwrap()), ("KV_PEER_PORT", "8")]).unwrap();
    assert_eq!((both.peer_port, both.advertise_ip), (8, file.advertise_ip));
    for (text, want) in [
        ("joyn: a", "there is no setting \"joyn\""),
        ("join: a\nJOIN: b", "is set twice"),
        ("kv-servers: 2", "kv-servers is \"2\""),
        ("join: {a: b}", "join"),
        ("[", "cannot parse the configuration file"),
    ] {
        write(text);
        let got = EmbedConfig::from_file(&path).unwrap_err().to_string();
        assert!(got.contains(want) && got.contains("kv.yml"), "{got}, wanted {want}");
    }
}

#[test]
fn alias_of_promote_timeout_applies_unless_both_are_set() {
    let limit = |vars: &[(&str, &str)]| from(&[&[("JOIN", "127.0.0.1")], vars].concat()).unwrap().promote_timeout.as_secs();
    assert_eq!((limit(&[]), limit(&[("KV_PROMOTE_TIMEOUT", "1m")]), limit(&[("KV_ENLIST_TIMEOUT", "2m")])), (300, 60, 120));
    assert_eq!(limit(&[("KV_PROMOTE_TIMEOUT", "1m"), ("KV_ENLIST_TIMEOUT", "2m")]), 60);
}
