//! Tests that non-operator users cannot name worker paths or TorchScript models in job files.

use super::{InputKind, Trust, inputs, parse_as};

/// Job kinds with job file snippets for all keys that name a file; `@` stands for the path.
const JOBS: &[(&str, &str)] = &[
    (
        "train.classify",
        "[data]\nfolder = @\n[network]\nweights = @",
    ),
    ("train.classify", "[data]\nidx = @"),
    (
        "evolve.prune",
        "[data]\nnpz = @\n[network]\nname = \"lenet\"",
    ),
    ("predict.classify", "[predict]\nmodel = @\nimages = @"),
    ("attribution.maps", "[attribution]\nmodel = @\nimages = @"),
    ("enrich.gce", "[data]\nfile = @"),
    ("enrich.propose", "[enrich]\nmodel = @\nscene = \"bed\""),
    (
        "reid.train",
        "method = \"sskd\"\n[data]\nfolder = @\n[source]\nfolder = @\n[encoder]\nweights = @",
    ),
    ("reid.search", "[search]\nmodel = @\nquery = @\ngallery = @"),
    ("graph.lsp", "[data]\nedges = @\nlabels = @\nfeatures = @"),
    ("graph.lsp", "[data]\npoints = @\nlabels = @"),
    ("graph.lsp", "[data]\nnpz = @"),
    ("graph.lsp", "[data]\nfolder = @"),
];

fn job(kind: &str, keys: &str, path: &str) -> String {
    let keys = keys.replace('@', &format!("{path:?}"));
    format!("name = \"x\"\nkind = \"{kind}\"\n{keys}\n")
}

fn uploaded(name: &str) -> String {
    format!("evoring-files/{}/{name}", "0".repeat(64))
}

fn assert_operators_only(text: &str) {
    parse_as("job.toml", text, Trust::Operator).unwrap();
    let error = parse_as("job.toml", text, Trust::Submitter).unwrap_err();
    assert!(error.to_string().contains("only operators"), "{error}");
}

#[test]
fn submitters_may_name_only_uploaded_files() {
    let escaping = uploaded("../../key.pem");
    for (kind, keys) in JOBS {
        let text = job(kind, keys, &uploaded("x"));
        parse_as("job.toml", &text, Trust::Submitter).unwrap();
        let declared = inputs(&text);
        assert_eq!(declared.len(), keys.matches('@').count(), "{text}");
        for input in declared {
            assert_eq!(input.kind, InputKind::Path);
            for path in ["/etc", "key.pem", "evoring-files/x/y", &escaping] {
                assert_operators_only(&super::replace_field(&text, &input, path));
            }
        }
    }
}

#[test]
fn dataset_names_cannot_escape() {
    for name in ["evoring-files/../..", &uploaded("../../shapes")] {
        assert_operators_only(&job("train.classify", "[data]\nset = @", name));
    }
    for name in ["shapes", &uploaded("fashion-mnist")] {
        let text = job("train.classify", "[data]\nset = @", name);
        parse_as("job.toml", &text, Trust::Submitter).unwrap();
    }
}

#[test]
fn only_operators_may_use_torchscript() {
    for kind in ["train.classify", "attribution.maps"] {
        let keys = "[data]\nset = \"shapes\"\n[network]\nscript = @";
        assert_operators_only(&job(kind, keys, &uploaded("net.pt")));
    }
}
