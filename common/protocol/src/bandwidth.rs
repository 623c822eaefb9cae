//! The stream of [`Opening::Bandwidth`]: the client sends blocks of growing size, each behind its length, and the server answers each with a byte.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use mosix_wire::frame;
use mosix_wire::tls::Stream;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::peer::Opening;

/// The empty ones measure the round trip.
const BLOCKS_KIB: [u32; 7] = [0, 0, 64, 256, 256, 512, 1024];
/// No further block is sent after two that took this long.
const LONG: Duration = Duration::from_millis(15);

/// Bytes per second to the other end, including encryption. The fastest block counts: a wait for a CPU only makes one slower.
///
/// # Errors
/// The stream fails.
pub async fn measure(mut stream: Stream) -> Result<f64> {
    frame::write_frame(&mut stream, &Opening::Bandwidth).await?;
    let (mut round_trip, mut best, mut long_blocks, zeros) = (Duration::MAX, 0.0_f64, 0, vec![0; 64 << 10]);
    for bytes in BLOCKS_KIB.map(|kib| kib << 10) {
        let began = Instant::now();
        stream.write_u32(bytes).await?;
        for _ in 0..bytes as usize / zeros.len() {
            stream.write_all(&zeros).await?;
        }
        stream.flush().await?;
        stream.read_u8().await?;
        let took = began.elapsed();
        round_trip = round_trip.min(took);
        // The round trip may have been measured too long.
        best = best.max(f64::from(bytes) / (took - round_trip.min(took / 4)).as_secs_f64());
        long_blocks += u32::from(bytes > 0 && took >= LONG + 4 * round_trip);
        if long_blocks == 2 {
            break;
        }
    }
    Ok(best)
}

/// Answers [`measure`].
///
/// # Errors
/// The stream fails within a block.
pub async fn answer(mut stream: Stream) -> Result<()> {
    while let Ok(bytes) = stream.read_u32().await {
        let read = tokio::io::copy(&mut (&mut stream).take(bytes.into()), &mut tokio::io::sink()).await?;
        ensure!(read == u64::from(bytes), "a bandwidth measurement was interrupted");
        stream.write_u8(0).await?;
        stream.flush().await?;
    }
    Ok(())
}
