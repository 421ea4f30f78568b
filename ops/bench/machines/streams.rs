//! Baseline for the throughput between two machines: one plain QUIC stream in each direction, with
//! quinn's default settings. `streams listen|connect ADDRESS CERTIFICATE MEGABYTES` prints the
//! seconds until both transfers complete.

use quinn::crypto::rustls::QuicClientConfig;
use rustls::RootCertStore;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

const NAME: &str = "streams";
const CHUNK_BYTES: usize = 1 << 20;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    // Cargo appends `--bench`.
    let arguments: Vec<String> = std::env::args()
        .skip(1)
        .filter(|it| it != "--bench")
        .collect();
    let [side, address, certificate, megabytes] = &arguments[..] else {
        return Err("usage: streams listen|connect ADDRESS CERTIFICATE MEGABYTES".into());
    };
    let address: SocketAddr = address.parse()?;
    let bytes = megabytes.parse::<usize>()? * 1_000_000;
    let connection = match &**side {
        "listen" => {
            let key = rcgen::generate_simple_self_signed([NAME.to_owned()])?;
            std::fs::write(certificate, key.cert.der())?;
            let private = PrivatePkcs8KeyDer::from(key.signing_key.serialize_der());
            let config =
                quinn::ServerConfig::with_single_cert(vec![key.cert.into()], private.into())?;
            let endpoint = quinn::Endpoint::server(config, address)?;
            endpoint
                .accept()
                .await
                .ok_or("no incoming connection")?
                .await?
        }
        _ => {
            let mut roots = RootCertStore::empty();
            roots.add(CertificateDer::from(std::fs::read(certificate)?))?;
            let tls = rustls::ClientConfig::builder()
                .with_root_certificates(roots)
                .with_no_client_auth();
            let config = quinn::ClientConfig::new(Arc::new(QuicClientConfig::try_from(tls)?));
            let any = SocketAddr::new([0, 0, 0, 0].into(), 0);
            let endpoint = quinn::Endpoint::client(any)?;
            endpoint.connect_with(config, address, NAME)?.await?
        }
    };
    let piece = vec![7; CHUNK_BYTES];
    // The first pass is a warm-up.
    for length in [bytes.min(10 * CHUNK_BYTES), bytes] {
        let began = Instant::now();
        let send = async {
            let mut stream = connection.open_uni().await?;
            let mut left = length;
            while left > 0 {
                let part = left.min(CHUNK_BYTES);
                stream.write_all(&piece[..part]).await?;
                left -= part;
            }
            stream.finish()?;
            stream.stopped().await?;
            Ok::<(), Box<dyn Error>>(())
        };
        let receive = async {
            let mut stream = connection.accept_uni().await?;
            let mut got = 0;
            while let Some(chunk) = stream.read_chunk(CHUNK_BYTES, true).await? {
                got += chunk.bytes.len();
            }
            match got == length {
                true => Ok::<(), Box<dyn Error>>(()),
                false => Err(format!("received {got} bytes, expected {length}").into()),
            }
        };
        tokio::try_join!(send, receive)?;
        if length == bytes {
            println!("{}", began.elapsed().as_secs_f64());
        }
    }
    connection.close(0u32.into(), b"done");
    Ok(())
}
