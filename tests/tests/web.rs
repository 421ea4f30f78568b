//! `evoring ui` and `evoring top` show the cluster's state, and the UI resists markup injection and
//! invalid requests.
//!
//! Pages are checked at the HTTP level. Rendering in a browser is tested in
//! `ops/deploy/test_compose.py`.

use evoring_tests::binaries;
use evoring_tests::cluster::{Cluster, exclusive};
use evoring_tests::process::{Process, http_body};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::{Command, Stdio};

/// A search that takes a few seconds.
const JOB: &str = include_str!("../../examples/function.toml");

/// Sends an arbitrary HTTP/1.0 request and returns the response's status and body.
fn http_request(address: &str, request: &str, host: &str) -> (String, Vec<u8>) {
    let mut stream = TcpStream::connect(address).expect("connect to the UI");
    write!(stream, "{request} HTTP/1.0\r\nHost: {host}\r\n\r\n").expect("a request");
    let mut answer = Vec::new();
    stream.read_to_end(&mut answer).expect("an HTTP response");
    let end = answer.windows(4).position(|bytes| bytes == b"\r\n\r\n");
    let body = answer.split_off(end.expect("the end of the headers") + 4);
    let head = String::from_utf8(answer).expect("ASCII headers");
    let status = head.split(' ').nth(1).expect("a status");
    (status.to_owned(), body)
}

#[test]
fn pages_show_the_cluster_and_only_that() {
    let _alone = exclusive();
    let cluster = Cluster::start(1);
    let job = cluster.submit(JOB);
    assert_eq!(cluster.wait_for_end(job)["status"], "finished");
    let markup = format!("note=<img src=x onerror=alert({job})>");
    assert!(cluster.run(&["label", "latest", &markup]).status.success());

    let mut ui = Command::new(binaries::dir().join("evoring"));
    ui.args(["ui", "--no-browser", "--cluster"])
        .arg(cluster.cluster_file())
        .env("XDG_STATE_HOME", cluster.scratch())
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    let mut ui = ui.spawn().expect("evoring ui");
    let mut url = String::new();
    let said = ui.stdout.take().expect("piped standard output");
    let _ui = Process::from(ui);
    BufReader::new(said)
        .read_line(&mut url)
        .expect("the UI prints its address");
    let address = url
        .trim()
        .trim_start_matches("http://")
        .trim_end_matches('/');

    let page = http_body(address, &format!("/jobs/{job}"));
    for text in [
        "rastrigin",
        "finished",
        "<polyline",
        "note",
        "&lt;img src=x",
    ] {
        assert!(page.contains(text), "{text} is not in {page}");
    }
    assert!(!page.contains("<img"), "{page}");
    assert!(http_body(address, "/").contains(&format!("/jobs/{job}\"")));
    assert!(http_body(address, "/cluster").contains("0 of 1 busy"));
    assert!(http_body(address, &format!("/jobs/{job}/plots")).contains("<svg"));
    let (status, archive) = http_request(
        address,
        &format!("GET /jobs/{job}/results.tar"),
        "localhost",
    );
    assert_eq!(status, "200");
    let has_report = archive.windows(11).any(|bytes| bytes == b"report.json");
    assert!(has_report, "{} bytes without a report", archive.len());

    for (request, host, expected) in [
        ("GET /", "evil.example", "421"),
        ("POST /", "localhost", "405"),
        ("GET /jobs/999", "localhost", "404"),
        ("GET /jobs/x", "localhost", "400"),
        ("GET /../../etc/passwd", "localhost", "404"),
    ] {
        assert_eq!(
            http_request(address, request, host).0,
            expected,
            "{request}"
        );
    }

    // Simulate 200 browsers that each reload a page.
    let pages = ["/", "/cluster", &format!("/jobs/{job}")].map(str::to_owned);
    let browsers: Vec<_> = (0..200)
        .map(|number| {
            let (address, page) = (address.to_owned(), pages[number % pages.len()].clone());
            std::thread::spawn(move || (0..3).all(|_| http_body(&address, &page).contains("as of")))
        })
        .collect();
    let is_shown = browsers
        .into_iter()
        .all(|browser| browser.join().expect("a page"));
    assert!(is_shown);
    let taken = cluster.run(&["ui", "--no-browser", "--http", address]);
    let said = String::from_utf8_lossy(&taken.stderr);
    assert!(
        said.contains("cannot bind this address; use port 0 to pick a free port"),
        "{said}"
    );

    let top = cluster.run(&["top"]);
    let top = String::from_utf8(top.stdout).expect("UTF-8");
    assert!(
        top.contains("rastrigin") && top.contains("connected"),
        "{top}"
    );
}
