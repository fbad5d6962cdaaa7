# Keeps ZeroMQ's encryption from using AVX-512 on the processors that it slows down.
#
# The libsodium in pyzmq 27.3 encrypts even a short message with AVX-512. Intel's servers before Ice Lake then run all
# other code a third more slowly for a while. libsodium has no setting for that, but it asks the weak symbol below.
# Once `rewind_cluster.fast` has made this module's symbols global, a libsodium that is loaded later calls this
# definition. It then uses AVX2, which gives the same bytes, and on those processors takes no longer.

cdef extern from *:
    """
    #if defined(__x86_64__) && defined(__linux__)
    #include <cpuid.h>

    __attribute__((visibility("default"))) int sodium_runtime_has_avx512f(void) { return 0; }

    static int has_early_avx512(void) {  /* VBMI2 came with Ice Lake and Zen 4, which do not slow down. */
        unsigned a, b, c, d;
        return __get_cpuid_count(7, 0, &a, &b, &c, &d) && (b & bit_AVX512F) && !(c & 1u << 6);  /* bit 6: VBMI2 */
    }
    #else
    #define has_early_avx512() 0
    #endif
    """
    bint has_early_avx512()


def is_slowed_by_avx512():
    """Return whether this is Linux on a processor that lowers its clock rate for AVX-512."""
    return has_early_avx512()
