// The lock that mimalloc takes when a thread first allocates, and when that thread ends.
//
// mimalloc has no handler for forks and no function for this lock. The compiler reads its place
// from the headers of the version that is linked.

#include <mimalloc.h>
#include <mimalloc/types.h>

void unanimity_lock_allocator(void) { mi_lock_acquire(&mi_heap_main()->theaps_lock); }

void unanimity_unlock_allocator(void) { mi_lock_release(&mi_heap_main()->theaps_lock); }
