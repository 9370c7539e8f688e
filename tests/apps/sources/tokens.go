// Appends each line of the input to the file DIRECTORY/tokens under flock, and answers "ok" or the error.
// With a second argument, it also answers "ok" while it holds the lock, and waits for another line.
//
// It uses the package syscall, which does not repeat a call after EINTR: the runtime installs its signal handlers
// with SA_RESTART, so that a local filesystem never returns this error.
package main

import (
	"bufio"
	"fmt"
	"os"
	"runtime"
	"syscall"
	"time"
)

const recordSize = 32

func check(call string, err error) {
	if err != nil {
		fmt.Println(call+":", err)
		os.Exit(1)
	}
}

// A second holder of the lock would write to the same offset, and so a token would be lost.
func store(directory, token string, pause func()) {
	check("mkdir", syscall.Mkdir(directory+"/"+token, 0o755))
	fd, err := syscall.Open(directory+"/tokens", syscall.O_RDWR, 0)
	check("open", err)
	check("flock", syscall.Flock(fd, syscall.LOCK_EX))
	var status syscall.Stat_t
	check("fstat", syscall.Fstat(fd, &status))
	pause()
	_, err = syscall.Pwrite(fd, []byte(fmt.Sprintf("%-*s", recordSize, token)), status.Size)
	check("pwrite", err)
	check("fsync", syscall.Fsync(fd))
	check("close", syscall.Close(fd))
	check("rmdir", syscall.Rmdir(directory+"/"+token))
}

func main() {
	// The runtime preempts a thread by SIGURG, which may arrive in any system call.  Make that frequent.
	runtime.LockOSThread()
	thread := syscall.Gettid()
	go func() {
		for range time.Tick(50 * time.Millisecond) {
			syscall.Tgkill(os.Getpid(), thread, syscall.SIGURG)
		}
	}()
	lines := bufio.NewScanner(os.Stdin)
	pause := func() {
		time.Sleep(20 * time.Millisecond) // so that faults hit holders
		if len(os.Args) > 2 {
			fmt.Println("ok")
			lines.Scan()
		}
	}
	for lines.Scan() {
		store(os.Args[1], lines.Text(), pause)
		fmt.Println("ok")
	}
}
