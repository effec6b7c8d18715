//! Key traces, either read from a file or generated.

use std::{fs, io::Read, path::Path};

use larder_bench::Scaled;

/// A sequence of requested keys.
pub(crate) struct Trace {
    pub(crate) name: String,
    pub(crate) keys: Vec<u64>,
}

/// Reads little-endian 64-bit keys, compressed with zstd if the name ends in `.zst`.
pub(crate) fn read(path: &Path) -> Result<Trace, Box<dyn std::error::Error>> {
    let file = fs::File::open(path)?;
    let mut bytes = Vec::new();
    if path.extension().is_some_and(|extension| extension == "zst") {
        zstd::Decoder::new(file)?.read_to_end(&mut bytes)?;
    } else {
        std::io::BufReader::new(file).read_to_end(&mut bytes)?;
    }
    let (keys, rest) = bytes.as_chunks::<8>();
    if !rest.is_empty() {
        return Err("the trace is not a whole number of 64-bit keys".into());
    }
    let name = path.file_name().map_or_else(String::new, |name| name.to_string_lossy().into_owned());
    let name = name.split('.').next().unwrap_or_default().to_owned();
    Ok(Trace { name, keys: keys.iter().copied().map(u64::from_le_bytes).collect() })
}

/// Samples ranks from a Zipf distribution. Rank 0 is the most likely.
pub(crate) struct Zipf {
    cumulated: Vec<f64>,
}

impl Zipf {
    pub(crate) fn new(keys: usize, exponent: f64) -> Self {
        let mut sum = 0.0;
        let cumulated = (1..=keys).map(|rank| (sum += (rank as f64).powf(-exponent), sum).1).collect();
        Self { cumulated }
    }

    pub(crate) fn draw(&self, random: &mut fastrand::Rng) -> usize {
        let point = random.f64() * self.cumulated.last().copied().unwrap_or_default();
        self.cumulated.partition_point(|&sum| sum < point).min(self.cumulated.len() - 1)
    }
}

/// The length of a synthetic trace, and its number of keys.
const SYNTHETIC_LEN: Scaled<usize> = Scaled::new(2_000_000, 2_000);
const SYNTHETIC_KEYS: Scaled<usize> = Scaled::new(100_000, 500);

/// Generates four traces, each modelling one property of real workloads.
pub(crate) fn generate_synthetic() -> Vec<Trace> {
    let mut random = fastrand::Rng::with_seed(1);
    let (len, keys) = (SYNTHETIC_LEN.get(), SYNTHETIC_KEYS.get());
    let zipf = Zipf::new(keys, 0.9);
    let mut trace = |name: &str, mut key: Box<dyn FnMut(usize, u64) -> u64>| {
        let keys = (0..len).map(|at| key(at, zipf.draw(&mut random) as u64)).collect();
        Trace { name: name.to_owned(), keys }
    };
    let far = keys as u64 * 1_000;
    vec![
        trace("zipf", Box::new(|_, drawn| drawn)),
        // A fifth of the requests scan keys that are never requested again.
        trace("zipf with scans", Box::new(move |at, drawn| if at / 10_000 % 5 == 4 { far + at as u64 } else { drawn })),
        trace("loop", Box::new(move |at, _| (at % (keys / 4)) as u64)),
        // After each tenth of the trace, popularity shifts by a tenth of the keys.
        trace(
            "shifting zipf",
            Box::new(move |at, drawn| {
                let shift = (at / (len / 10) * (keys / 10)) as u64;
                (drawn + shift) % keys as u64
            }),
        ),
    ]
}
