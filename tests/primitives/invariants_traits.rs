//! Compile-time checks of which types are `Send`, `Sync` and `Clone`.

use std::fmt::Debug;

use leasehold::{
    CancellationToken, Client, ConnectionManager, Error, FairMutex, FairMutexGuard, Lease, Lost,
    MultiMutex, MultiMutexGuard, Mutex, MutexGuard, Once, OnceRun, OwnedFairMutexGuard,
    OwnedMultiMutexGuard, OwnedMutexGuard, OwnedOnceRun, OwnedRwLockWriteGuard, ReentrantMutex,
    ReentrantMutexGuard, RwLock, RwLockReadGuard, RwLockWriteGuard, Semaphore, SemaphorePermit,
};

const fn handle<T: Clone + Send + Sync + Debug + 'static>() {}
const fn error<T: std::error::Error + Send + Sync + 'static>() {}
/// It may be borrowed by scoped threads and kept in a struct.
const fn guard<T: Sync + Debug + 'static>() {}
const fn owned<T: Send + Sync + Debug + 'static>() {}

const _: () = {
    handle::<Client>();
    handle::<Mutex>();
    handle::<ReentrantMutex>();
    handle::<FairMutex>();
    handle::<RwLock>();
    handle::<Semaphore>();
    handle::<MultiMutex>();
    handle::<Once>();
    handle::<Lease>();
    handle::<CancellationToken>();
    handle::<ConnectionManager>();
    error::<Error>();
    error::<Lost>();
    owned::<OwnedMutexGuard>();
    owned::<OwnedFairMutexGuard>();
    owned::<OwnedMultiMutexGuard>();
    owned::<OwnedRwLockWriteGuard>();
    owned::<OwnedOnceRun>();
    owned::<SemaphorePermit>();
};

/// Does not compile if the type has the trait, because then both implementations apply.
macro_rules! is_not {
    ($type:ty: $trait:path) => {
        const _: fn() = || {
            trait OnlyOne<Which> {
                fn one() {}
            }
            impl<T: ?Sized> OnlyOne<()> for T {}
            #[allow(dead_code)]
            struct Other;
            impl<T: ?Sized + $trait> OnlyOne<Other> for T {}
            let _ = <$type as OnlyOne<_>>::one;
        };
    };
}

macro_rules! belongs_to_its_thread {
    ($($guard:ident)*) => {
        $(
            const _: () = guard::<$guard>();
            is_not!($guard: Send);
            is_not!($guard: Clone);
        )*
    };
}

belongs_to_its_thread! {
    MutexGuard ReentrantMutexGuard FairMutexGuard RwLockReadGuard RwLockWriteGuard MultiMutexGuard
    OnceRun
}
is_not!(OwnedMutexGuard: Clone);
is_not!(OwnedFairMutexGuard: Clone);
is_not!(OwnedMultiMutexGuard: Clone);
is_not!(OwnedRwLockWriteGuard: Clone);
is_not!(OwnedOnceRun: Clone);
is_not!(SemaphorePermit: Clone);
