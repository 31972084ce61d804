/* Delays the start of each thread, as a busy machine does, and lets the threads outlive Python. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <pthread.h>
#include <stdlib.h>
#include <unistd.h>

#define DELAY_MICROSECONDS 300000

struct start {
    void *(*routine)(void *);
    void *argument;
};

static void *start_late(void *allocated) {
    struct start start = *(struct start *)allocated;
    free(allocated);
    usleep(DELAY_MICROSECONDS);
    return start.routine(start.argument);
}

int pthread_create(pthread_t *thread, const pthread_attr_t *attributes, void *(*routine)(void *),
                   void *argument) {
    __typeof__(pthread_create) *create = dlsym(RTLD_NEXT, "pthread_create");
    struct start *start = malloc(sizeof *start);
    *start = (struct start){routine, argument};
    return create(thread, attributes, start_late, start);
}

__attribute__((destructor)) static void wait_for_threads(void) {
    usleep(2 * DELAY_MICROSECONDS);
}
