//! Handshakes with servers whose certificates are made by openssl.

use std::fs;
use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::process::Command;

use rustls::ServerConfig;
use tokio_rustls::TlsAcceptor;

use super::*;

/// `good` and `expired` are from `ca`. `own` and `own-expired` are self-signed authorities. The
/// others are from `ca`, and have one flaw each.
const CERTIFICATES: &str = "
    key='-newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes'
    openssl req -x509 $key -keyout ca.key -out ca.pem -subj /CN=ca
    openssl req $key -keyout server.key -out request -subj /CN=server
    echo subjectAltName=DNS:a.example,IP:192.0.2.7 >leaf
    (cat leaf; echo basicConstraints=CA:TRUE) >authority
    sign='openssl x509 -req -in request'
    $sign -CA ca.pem -CAkey ca.key -set_serial 1 -extfile leaf -out good.pem
    $sign -CA ca.pem -CAkey ca.key -set_serial 2 -extfile leaf -days -1 -out expired.pem
    $sign -signkey server.key -extfile authority -out own.pem
    $sign -signkey server.key -extfile authority -days -1 -out own-expired.pem
    sign=\"$sign -CA ca.pem -CAkey ca.key -set_serial 3\"
    $sign -extfile leaf -sha512 -out sha512.pem
    $sign -extfile authority -out authority.pem
    for line in certificatePolicies=critical,1.2.3 extendedKeyUsage=clientAuth basicConstraints=CA:FALSE; do
        echo $line >extension
        $sign -extfile extension -out ${line%%=*}.pem
    done";

struct Files(PathBuf);

impl Drop for Files {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

impl Files {
    fn create(name: &str) -> Option<Self> {
        if Command::new("openssl").arg("version").output().is_err() {
            println!("skipped: openssl is not installed");
            return None;
        }
        let name = format!("chinthe-tls-{name}-{}", std::process::id());
        let files = Self(std::env::temp_dir().join(name));
        fs::create_dir_all(&files.0).unwrap();
        let mut shell = Command::new("sh");
        let output = shell
            .args(["-ec", CERTIFICATES])
            .current_dir(&files.0)
            .output()
            .unwrap();
        assert!(output.status.success(), "{output:?}");
        Some(files)
    }

    fn options(&self, ca_file: &str, further: &str) -> Result<TlsOptions, Failure> {
        let text = format!(
            "[cluster]\nname = 'a'\nseeds = []\n[[check]]\nname = 'c'\ntype = 'tls'\nport = 1\n\
             ca_file = '{}'\n{further}\n",
            self.0.join(ca_file).display()
        );
        let (mut config, _) = chinthe_config::parse(&text, "F").unwrap();
        read_tls_files(&mut config, |path| File::open(path))?;
        Ok(config.tls_of_checks().next().unwrap().clone())
    }

    /// The failure of a handshake with a server that has these files; empty if there is none.
    async fn failure(&self, [chain, key]: [&str; 2], options: &TlsOptions, host: &str) -> String {
        let provider = Arc::clone(TLS.crypto_provider());
        let chain = CertificateDer::from_pem_file(self.0.join(chain)).unwrap();
        let key = PrivateKeyDer::from_pem_file(self.0.join(key)).unwrap();
        let key = CertifiedKey::new(
            vec![chain],
            provider.key_provider.load_private_key(key).unwrap(),
        );
        let server = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
        let (near, far) = tokio::io::duplex(1 << 16);
        let client = connect(Box::new(near), options, host, Ipv4Addr::LOCALHOST.into());
        let (result, _) = tokio::join!(client, TlsAcceptor::from(Arc::new(server)).accept(far));
        result
            .err()
            .map(|failure| failure.to_string())
            .unwrap_or_default()
    }
}

#[tokio::test]
async fn with_a_ca_file_the_server_needs_a_valid_certificate_for_its_name() {
    let Some(files) = Files::create("verified") else {
        return;
    };
    let ip = "192.0.2.1";
    for (ca_file, option, host, chain, expected) in [
        ("ca.pem", "", ip, "good.pem", ""),
        ("ca.pem", "", "a.example", "good.pem", ""),
        ("ca.pem", "", "b.example", "good.pem", "not valid for name"),
        ("ca.pem", "server_name = 'off'", "b.example", "good.pem", ""),
        ("ca.pem", "server_name = 'a.example'", ip, "good.pem", ""),
        (
            "ca.pem",
            "server_name = 'b.example'",
            ip,
            "good.pem",
            "not valid for name",
        ),
        ("ca.pem", "server_name = '192.0.2.7'", ip, "good.pem", ""),
        (
            "ca.pem",
            "server_name = '192.0.2.1'",
            ip,
            "good.pem",
            "not valid for name",
        ),
        ("ca.pem", "", ip, "expired.pem", "has expired"),
        ("ca.pem", "", ip, "own.pem", "is marked as an authority"),
        ("ca.pem", "", ip, "authority.pem", "again with `CA:FALSE`"),
        ("ca.pem", "", ip, "sha512.pem", "again with SHA-256"),
        (
            "ca.pem",
            "",
            ip,
            "certificatePolicies.pem",
            "without `critical`",
        ),
        (
            "ca.pem",
            "",
            ip,
            "extendedKeyUsage.pem",
            "not meant for servers",
        ),
        (
            "ca.pem",
            "",
            "server",
            "basicConstraints.pem",
            "has no subject alternative name",
        ),
        ("own.pem", "", ip, "good.pem", "from no authority"),
        ("own.pem", "", "a.example", "own.pem", ""),
        ("own.pem", "", "b.example", "own.pem", "not valid for name"),
        ("own-expired.pem", "", ip, "own-expired.pem", "has expired"),
    ] {
        let options = files.options(ca_file, option).unwrap();
        let failure = files.failure([chain, "server.key"], &options, host).await;
        assert!(
            failure.contains(expected) && failure.is_empty() == expected.is_empty(),
            "{ca_file} {option} {host} {chain}: {failure}"
        );
    }
    let options = files.options("ca.pem", "").unwrap();
    let without_key = files.failure(["good.pem", "ca.key"], &options, ip).await;
    assert!(
        without_key.contains("doesn't match a signature"),
        "{without_key}"
    );
    let unverified = TlsOptions::default();
    assert_eq!(
        files
            .failure(["expired.pem", "server.key"], &unverified, ip)
            .await,
        ""
    );
}

#[test]
fn a_ca_file_without_a_certificate_is_refused() {
    let Some(files) = Files::create("refused") else {
        return;
    };
    for (file, reason) in [
        ("missing.pem", "No such file"),
        ("ca.key", "no complete certificate"),
        ("/dev/zero", "more than 4194304 bytes"),
    ] {
        let failure = files.options(file, "").unwrap_err();
        assert!(failure.message.contains(reason), "{failure}");
    }
}
