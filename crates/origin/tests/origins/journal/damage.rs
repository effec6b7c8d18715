//! A truncated or corrupt journal must either open intact or be rejected. It must never lose data silently.

use larder_origin::{journal::Mark, storage::fake::FakeDisk};

use super::*;

/// Returns two journal images, one closed cleanly and one killed after its last commit, and their acknowledged records.
async fn images() -> (Vec<Vec<u8>>, Vec<Record>) {
    let disk = FakeDisk::new(1);
    let journal = open(disk.clone()).await.unwrap();
    for number in 1..=30 {
        let value = Value::new(format!("{number}").repeat(200));
        let record = Record { change: Change::Put(value), ..record(&format!("k{}", number % 7), number) };
        journal.append(record).await.unwrap();
    }
    journal.settle(vec![Mark::new(group_key("k3"), version(17))]).await.unwrap();
    journal.bury(vec![(id("k4", 11), "no".into())]).await.unwrap();
    journal.append(record("last", 99)).await.unwrap();
    let acknowledged = all_records(&journal).await;
    let killed = disk.image().unwrap();
    journal.close().await;
    (vec![disk.image().unwrap(), killed], acknowledged)
}

/// Returns true if the image fails to open. Otherwise asserts that all acknowledged data is present.
async fn is_refused(image: Vec<u8>, acknowledged: &[Record], damage: &str) -> bool {
    let Ok(journal) = open(FakeDisk::from_image(1, image)).await else { return true };
    assert_eq!(all_records(&journal).await, acknowledged, "{damage}: records were silently lost");
    assert!(journal.mark(group_key("k3")).await.unwrap().is_some(), "{damage}: a mark is gone");
    assert!(!journal.dead_letters(0, 10).await.unwrap().is_empty(), "{damage}: a dead letter is gone");
    journal.close().await;
    false
}

#[tokio::test]
async fn truncated_file_is_rejected_or_intact() {
    let (images, acknowledged) = images().await;
    for image in images {
        let mut random = fastrand::Rng::with_seed(7);
        let mut offsets = vec![0, 1, 15, 16, 1000, 4095, 4096, 4097, 4500, 8191, 8192, image.len() - 1];
        offsets.extend((0..60).map(|_| random.usize(..image.len())));
        offsets.extend((2..image.len() / 4096).map(|page| page * 4096));
        let mut refused = 0;
        for &offset in &offsets {
            let is_refused = is_refused(image[..offset].to_vec(), &acknowledged, &format!("cut at {offset}")).await;
            assert!(is_refused || offset > 8192, "cut at {offset}");
            refused += usize::from(is_refused);
        }
        assert!(refused > offsets.len() / 2, "{refused} of {}", offsets.len());
    }
}

#[tokio::test]
async fn file_with_a_flipped_bit_is_rejected_or_intact() {
    let (images, acknowledged) = images().await;
    for image in images {
        let mut random = fastrand::Rng::with_seed(7);
        // Test every byte of the headers and seals, and a sample of the rest.
        let headers = [0..16, 1024..1036, 2048..2060, 4096..4096 + 320];
        let mut bytes: Vec<usize> = headers.into_iter().flatten().collect();
        bytes.extend((0..300).map(|_| random.usize(4096..image.len())));
        let mut refused = 0;
        for byte in bytes {
            let bit = random.u8(..8);
            let mut flipped = image.clone();
            flipped[byte] ^= 1 << bit;
            refused +=
                usize::from(is_refused(flipped, &acknowledged, &format!("bit {bit} of byte {byte} flipped")).await);
        }
        assert!(refused > 100, "{refused}");
    }
}

/// Real disks can lose whole sectors and acknowledged writes.
#[tokio::test]
async fn file_with_a_zeroed_or_stale_sector_is_rejected_or_intact() {
    const SECTOR_LEN: usize = 512;
    let disk = FakeDisk::new(1);
    let journal = open(disk.clone()).await.unwrap();
    let mut images = Vec::new();
    for number in 1..=12 {
        journal.append(record(&format!("k{}", number % 5), number)).await.unwrap();
        images.push(disk.image().unwrap());
    }
    journal.settle(vec![Mark::new(group_key("k3"), version(3))]).await.unwrap();
    journal.bury(vec![(id("k4", 4), "no".into())]).await.unwrap();
    let (acknowledged, last) = (all_records(&journal).await, disk.image().unwrap());
    let mut refused = 0;
    for offset in (0..last.len()).step_by(SECTOR_LEN) {
        let place = offset..offset + SECTOR_LEN;
        let earlier = images.iter().filter_map(|image| image.get(place.clone()));
        let mut sectors: Vec<&[u8]> = earlier.chain([&[0; SECTOR_LEN][..]]).collect();
        sectors.dedup();
        for sector in sectors.into_iter().filter(|sector| *sector != &last[place.clone()]) {
            let mut image = last.clone();
            image[place.clone()].copy_from_slice(sector);
            refused += usize::from(is_refused(image, &acknowledged, &format!("another sector at {offset}")).await);
        }
    }
    assert!(refused > 20, "{refused}");
}

#[tokio::test]
async fn unknown_format_is_rejected_with_a_clear_error() {
    let (images, _) = images().await;
    let mut newer = images[0].clone();
    newer[11] = 3;
    let checksum = crc32fast::hash(&newer[..12]).to_be_bytes();
    newer[12..16].copy_from_slice(&checksum);
    let error = open(FakeDisk::from_image(1, newer)).await.unwrap_err();
    assert!(error.to_string().starts_with("the fake disk's file has format 3, and this version"), "{error}");
    let error = open(FakeDisk::from_image(1, vec![b'{'; 9000])).await.unwrap_err();
    assert!(error.to_string().contains("has no journal header"), "{error}");
    let error = open(FakeDisk::from_image(1, Vec::new())).await.unwrap_err();
    assert!(error.to_string().contains("it is truncated"), "an empty file must not count as a new journal: {error}");
}

#[tokio::test]
async fn file_rolled_back_to_an_earlier_commit_is_rejected() {
    let disk = FakeDisk::new(1);
    let journal = open(disk.clone()).await.unwrap();
    journal.append(record("a", 1)).await.unwrap();
    let earlier = disk.image().unwrap();
    journal.append(record("b", 2)).await.unwrap();
    let mut later = disk.image().unwrap();
    // Roll redb's pages back by one commit, but keep the current seals.
    later.truncate(earlier.len());
    later[4096..].copy_from_slice(&earlier[4096..]);
    let error = open(FakeDisk::from_image(1, later)).await.unwrap_err();
    assert!(error.to_string().contains("it ends with commit 1, and commit 2 was acknowledged"), "{error}");
}
