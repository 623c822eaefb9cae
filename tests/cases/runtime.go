// Go's runtime grows stacks and its heap, collects garbage, starts threads and a program, and takes a signal.
package main

import (
	"fmt"
	"os"
	"os/signal"
	"runtime"
	"syscall"
	"time"
)

func descend(depth int) int {
	if depth == 0 {
		return 0
	}
	return descend(depth-1) + len(fmt.Sprint(depth))
}

func main() {
	signals, results := make(chan os.Signal, 1), make(chan int)
	signal.Notify(signals, syscall.SIGUSR1)

	os.Mkdir("ready", 0o700)
	for syscall.Access("go", syscall.F_OK) != nil {
		time.Sleep(50 * time.Millisecond)
	}

	for count := 0; count < 8; count++ {
		go func() {
			runtime.LockOSThread()
			results <- descend(20000)
		}()
	}
	for count := 0; count < 8; count++ {
		fmt.Println(<-results)
		runtime.GC()
	}
	child, _ := os.StartProcess("/bin/sh", []string{"sh", "-c", "kill -USR1 $PPID; exit 3"}, &os.ProcAttr{})
	state, _ := child.Wait()
	fmt.Println(<-signals, state)
}
