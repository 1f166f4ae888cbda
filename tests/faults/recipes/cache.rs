use leasehold::{Error, RwLock, RwLockReadGuard, RwLockWriteGuard};

fn read_cache<E: From<Error>>(
    lock: &RwLock,
    is_fresh: impl Fn() -> bool,
    rebuild: impl FnOnce(&RwLockWriteGuard) -> Result<(), E>,
) -> Result<RwLockReadGuard, E> {
    loop {
        let reader = lock.read()?;
        if reader.predecessor().is_clean() && is_fresh() {
            return Ok(reader);
        }
        drop(reader);

        let writer = lock.write()?;
        if !writer.predecessor().is_clean() || !is_fresh() {
            rebuild(&writer).inspect_err(|_| writer.lease().abandon())?;
            return Ok(writer.downgrade()?);
        }
        // Another caller rebuilt it. Unlock, so that those behind us can find that out too.
    }
}
