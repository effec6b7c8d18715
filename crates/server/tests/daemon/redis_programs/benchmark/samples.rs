//! Values as applications cache them.

use std::{fs, io::Write, process::Command};

use fastrand::Rng;
use flate2::{Compression, write::GzEncoder};
use serde_json::{Map, json};

use crate::monitoring::run;

const SAMPLES_MAX: usize = 20_000;

pub(super) type Samples = Vec<Vec<u8>>;

/// Returns rows of Debian's package index as JSON objects, in a random order.
pub(super) fn packages() -> Samples {
    let index = run(Command::new("apt-cache").arg("dumpavail"));
    let mut rows = Vec::from_iter(index.split_terminator("\n\n"));
    assert!(rows.len() >= SAMPLES_MAX, "the package index is missing: run `apt-get update`");
    Rng::with_seed(1).shuffle(&mut rows);
    let to_json = |row: &&str| {
        let fields = row.lines().filter_map(|line| line.split_once(": "));
        serde_json::to_vec(&Map::from_iter(fields.map(|(name, value)| (name.into(), value.into())))).unwrap()
    };
    rows[..SAMPLES_MAX].iter().map(to_json).collect()
}

/// Returns sessions in the form of express-session, a third of them with a user and a cart.
pub(super) fn sessions() -> Samples {
    let mut rng = Rng::with_seed(1);
    let session = |number| {
        let secret = String::from_iter((0..24).map(|_| rng.alphanumeric()));
        let expires = format!("2027-02-{}T{}:{}:00.000Z", rng.u8(10..29), rng.u8(10..24), rng.u8(10..60));
        let mut session = json!({
            "cookie": {"originalMaxAge": 1_209_600_000, "expires": expires, "secure": true, "httpOnly": true, "path": "/", "sameSite": "lax"},
            "csrfSecret": secret, "flash": {}, "locale": rng.choice(["en-GB", "de-DE", "fr-FR"]),
            "returnTo": format!("/products/{}?utm_source=newsletter", rng.u32(..90_000)),
        });
        if number % 3 == 0 {
            session["passport"] =
                json!({"user": {"id": rng.u32(..), "roles": ["customer"], "emailVerified": rng.bool()}});
            let items = rng.usize(1..8);
            let item = |_| json!({"productId": rng.u32(..90_000), "quantity": rng.u8(1..4), "unitPriceCents": rng.u16(..), "currency": "EUR"});
            session["cart"] = (0..items).map(item).collect();
        }
        serde_json::to_vec(&session).unwrap()
    };
    (0..SAMPLES_MAX).map(session).collect()
}

/// Returns the pages of up to 64 KiB about the items in the modules of Rust's standard library.
pub(super) fn html_pages() -> Samples {
    let sysroot = run(Command::new("rustc").args(["--print", "sysroot"]));
    let modules = fs::read_dir(format!("{}/share/doc/rust/html/std", sysroot.trim())).expect("rust-docs is installed");
    let folders = modules.map(|module| module.unwrap().path()).filter(|path| path.is_dir());
    let files = folders.flat_map(|folder| fs::read_dir(folder).unwrap()).map(|file| file.unwrap().path());
    let mut files = Vec::from_iter(files.filter(|path| path.extension().is_some_and(|it| it == "html")));
    files.sort();
    Rng::with_seed(1).shuffle(&mut files);
    // The shortest ones only redirect.
    files.iter().map(|path| fs::read(path).unwrap()).filter(|page| (1 << 10..=64 << 10).contains(&page.len())).collect()
}

pub(super) fn random_bytes() -> Samples {
    let mut rng = Rng::with_seed(1);
    (0..SAMPLES_MAX).map(|_| (0..rng.usize(200..1_500)).map(|_| rng.u8(..)).collect()).collect()
}

pub(super) fn gzipped(samples: &Samples) -> Samples {
    let gzip = |sample: &Vec<u8>| {
        let mut encoder = GzEncoder::new(Vec::new(), Compression::default());
        encoder.write_all(sample).unwrap();
        encoder.finish().unwrap()
    };
    samples.iter().map(gzip).collect()
}
