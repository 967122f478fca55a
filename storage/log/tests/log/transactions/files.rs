//! Transactions in `mainstem log dump` and `verify`.

use std::{path::Path, sync::Arc};

use mainstem_env::Fs;
use mainstem_log::{
    Flush, OpenOptions,
    verify::{DumpOptions, dump},
};
use mainstem_simulation::SimFs;

use super::{data_batch, marker, put};
use crate::support::{append, assert_undamaged, damage, options, run, segment_spec, spec, start};

#[test]
fn dump_shows_transactions_and_verify_misses_an_aborted_one() {
    run(async {
        let disk = SimFs::new();
        let fs: Arc<dyn Fs> = Arc::new(disk.clone());
        let (log, _events) = start(&fs, options()).await;
        let partition = log
            .open_partition(spec(Flush::Os), OpenOptions::default())
            .await
            .unwrap();
        let data = |sequence| append(data_batch(7, 0, sequence));
        let end = |commit| marker((7, 0), commit, 3, false);
        for sent in [data(0), end(true), data(1), end(false), data(2)] {
            put(&partition, sent).await.unwrap();
        }
        partition.seal_begin().await.unwrap();
        partition.seal_commit(segment_spec(1, 5)).await.unwrap();
        put(&partition, end(false)).await.unwrap();
        log.close().await.unwrap();
        assert_undamaged(&*fs);

        let options = DumpOptions {
            partition: None,
            batches: false,
            records: false,
            index: false,
            decompressed_bytes_max: 1 << 20,
        };
        let mut shown = String::new();
        let dumped = dump(&*fs, Path::new("/log"), &options, &mut |item| {
            shown += &format!("{item}\n");
            Ok(())
        });
        dumped.unwrap();
        for expected in [
            "transaction_start=4 coordinator_epoch=3",
            "aborted producer=7 first_offset=2 last_offset=3 spans_segments=false",
            "aborted producer=7 first_offset=4 last_offset=5 spans_segments=true",
        ] {
            assert!(shown.contains(expected), "no `{expected}` in {shown}");
        }

        // Without its last section: a head, one aborted transaction and the checksum.
        let path = &disk.files(".idx")[0];
        let mut index = fs.read(path, 1 << 20).unwrap().to_vec();
        index.truncate(index.len() - (12 + 24 + 4));
        index.extend(crc32c::crc32c(&index).to_le_bytes());
        fs.write_atomic(path, &index).unwrap();
        let found = format!("{:?}", damage(&*fs, Path::new("/log")));
        assert!(
            found.contains("aborted at offset 3 is not listed"),
            "{found}"
        );
    });
}
